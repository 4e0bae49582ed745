package scenario

import "time"

// Fault is what a message meets in the table of outcomes.
type Fault string

// These faults pass.
const (
	Lock           Fault = "lock"
	Deadlock       Fault = "deadlock"
	DatabaseOutage Fault = "outage"
	LateParent     Fault = "late parent"
	SharedRow      Fault = "shared row" // The message needs the row that a HangWithRow holds.
)

// These faults last.
const (
	Hang        Fault = "hang"
	HangWithRow Fault = "hang with the shared row"
	Error       Fault = "error"
	NoParent    Fault = "no parent"
)

// The set-ups of the table of outcomes.
const (
	Middlewares = "middlewares"
	Plugin      = "plugin"
	BreakerKey  = "plugin with BreakerKey"
)

// Counts has a number for each kind of message.
type Counts struct {
	Healthy int // These meet no fault of their own.
	Delayed int // These meet the passing fault.
	Bad     int // These meet the passing fault, and then the lasting one.
}

// Workload is what a row of the table of outcomes sends to which set-up.
type Workload struct {
	SetUp            string
	Passing, Lasting Fault
	Messages         Counts
}

// Shards is the number of shards of a trial's topics.
const Shards = 4

// Trial is one run of the service.
type Trial struct {
	Workload
	BrokerURL, Topic, Group, PoisonGroup string

	// The service reaches its database through ServiceDSN. A POST to Switch + "/off" or "/on" cuts or restores that way.
	Driver, DSN, ServiceDSN, Switch string

	// Path is the access.Path on which the handler writes.
	Path string

	// Timeout is the time that each attempt gets.
	Timeout time.Duration
}

// Tally is the state of a trial. The service prints it as a line of JSON whenever it changes.
type Tally struct {
	Applied, SetAside Counts
	Repeated          int // effects and dead letters beyond a message's first

	// These count the calls of the handler that the lasting fault has ended: of all messages, and of the one with the most.
	FailedCalls, MostFailedCalls int

	Aborted string `json:",omitempty"` // why the trial could not be completed
}
