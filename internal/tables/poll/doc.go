// Package poll looks for the work of all idle handlers of a store in one statement, so that an idle service does not
// send more statements for each further handler. The work is, for example, a held message that is due: this poll is what
// starts its retry in an idle handler. Package scheduler describes the rest of that path.
//
// Each store has one [Poller], which package storejobs runs. A package that owns a table defines a [Source],
// and each loop that reads the table takes a [Watch] for its key, which is usually the handler's name.
//
// The statement's cost still grows with the handlers. It does an index lookup for each handler in each of up to three
// tables: those of held messages, outputs and scheduled messages.
//
// The results are only hints. A loop whose own query has found nothing puts its watch to sleep, and skips that query.
// When the poll finds work it wakes the watch, and the loop queries by itself until it finds nothing again. So the poll
// never reads a backlog.
//
// While the poll fails or hangs, no watch counts as asleep. One locked table therefore does not stop the work on the
// others, such as noticing an operator's pause, and each loop reports its own errors.
package poll
