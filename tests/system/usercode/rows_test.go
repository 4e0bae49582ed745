package usercode_test

import (
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// rows has each place where the library calls the user's code for a message. In a row, bad(s, f) is the function f with
// the cell's fault.
var rows = []row{
	// Handlers, and what they call.
	{"handler", both, anyFault, func(s *service) { s.work = s.strikeMessage }},
	{"middleware.Batch.handle", both, anyFault, (*service).inBatch},
	{"middleware of the Router", both, anyFailure, func(s *service) { s.between = append(s.between, s.before) }},
	{"middleware of the Router (after the commit)", both, anyFailure, func(s *service) { s.between = append(s.between, s.after) }},
	{"middleware.InTransaction.middlewares", both, anyFailure, func(s *service) { s.add(middleware.InTransaction(s.after)) }},
	{"middleware.RunInTx.work", both, anyFailure, (*service).inRunInTx},
	{"middleware.AfterCommit.f", both, panics, (*service).inAfterCommit},
	{"driver.Valuer (of a statement)", both, anyFault, (*service).inValueOfStatement},
	{"driver.Valuer (of a query)", both, anyFault, (*service).inValueOfQuery},
	{"sql.Scanner", both, anyFault, (*service).inScan},
	{"driver.Valuer (through JoinDB)", both, anyFault, (*service).inValueThroughJoinDB},
	{"sql.Scanner (through JoinDB)", both, anyFault, (*service).inScanThroughJoinDB},
	{"pgxstore.QueryRow.args", both, anyFault, (*service).inValueOfPgx},
	{"sql.Scanner (of pgx)", both, anyFault, (*service).inScanOfPgx},
	{"pgxstore.SendBatch.batch (a Value)", both, anyFailure, (*service).inValueOfPgxBatch},
	{"pgxstore.SendBatch.batch (a callback)", both, anyFailure, (*service).inCallbackOfPgxBatch},
	{"pgxstore.CopyFrom.source", both, fails | failsWithNil, (*service).inCopySource}, // pgx's own goroutine calls it, so a panic is fatal.
	{"write.Insert.row", both, anyFailure, (*service).inValueOfRow},
	{"write.Tx.ExecContext", both, anyFailure, (*service).inWrite},
	{"deduplicator.Transaction.ExecContext", both, anyFailure, (*service).inOutboxTransaction},
	{"ledger.Do.call", both, anyFailure, (*service).inLedgerCall},
	{"ledger.Do.args", both, anyFailure, (*service).inLedgerArguments},
	{"ledger.Do.call (the encoding of its result)", both, panics, (*service).inLedgerResult}, // After an error it needs an operator.
	{"ledger.AskProvider.ask", both, anyFailure, (*service).inLedgerQuestion},
	{"ledger.Transport.Base", both, anyFailure, (*service).inLedgerTransport},

	// Keys.
	{"middleware.NewDeduplication.key", middlewares, anyFailure, func(s *service) { s.key = bad(s, eventID) }},
	{"middleware.Deduplicate.key", plugin, anyFailure, func(s *service) { s.key = bad(s, eventID) }},
	{"deduplicator.FromParts.parts", both, anyFailure, func(s *service) { s.key = deduplicator.FromParts(orderID, bad(s, eventID)) }},
	{"deduplicator.FirstOf.keys", both, anyFailure, func(s *service) { s.key = deduplicator.FirstOf(bad(s, eventID)) }},
	{"deduplicator.Normalize.key", both, anyFailure, func(s *service) { s.key = deduplicator.Normalize(bad(s, eventID)) }},
	{"middleware.Fingerprint.fingerprint", both, panics, func(s *service) { s.add(middleware.Fingerprint(onlyPanics(s, payloadOf))) }},
	{"middleware.BreakerKey.key", plugin, panics, func(s *service) { s.add(middleware.BreakerKey(onlyPanics(s, eventOf))) }},

	// Entities and versions.
	{"middleware.NewPartitioning.entity", middlewares, anyFailure, func(s *service) { s.laneEntity = bad(s, orderID) }},
	{"middleware.NewStaleRejection.entity", middlewares, anyFailure, func(s *service) { s.versionedEntity = bad(s, orderID) }},
	{"middleware.NewStaleRejection.version", middlewares, anyFailure, func(s *service) { s.version = bad(s, versionOf) }},
	{"middleware.RejectStale.entity", plugin, anyFailure, func(s *service) { s.versionedEntity = bad(s, orderID) }},
	{"middleware.RejectStale.version", plugin, anyFailure, func(s *service) { s.version = bad(s, versionOf) }},
	{"middleware.KeepOrder.entity", plugin, anyFailure, func(s *service) { s.add(middleware.KeepOrder(bad(s, orderID))) }},
	{"middleware.Sequence.entity", plugin, anyFailure, func(s *service) { s.add(middleware.Sequence(bad(s, orderID), versionOf)) }},
	{"middleware.Sequence.number", plugin, anyFailure, func(s *service) { s.add(middleware.Sequence(orderID, bad(s, versionOf))) }},
	{"middleware.SequenceFromFirstSeen.entity", plugin, anyFailure, func(s *service) { s.add(firstSeen(bad(s, orderID), versionOf)) }},
	{"middleware.SequenceFromFirstSeen.number", plugin, anyFailure, func(s *service) { s.add(firstSeen(orderID, bad(s, versionOf))) }},
	{"ordering.VersionFrom.value", both, anyFailure, func(s *service) { s.version = ordering.VersionFrom(bad(s, versionText)) }},
	{"ordering.VersionFromTime.timestamp", both, anyFailure, func(s *service) { s.version = ordering.VersionFromTime(bad(s, timeOf)) }},

	// Times.
	{"deduplicator.Retention.published", both, anyFailure, func(s *service) { s.retain(bad(s, timeOf)) }},
	{"deduplicator.TimeFromUnix.value", both, anyFailure, func(s *service) { s.retain(deduplicator.TimeFromUnix(bad(s, unixTime), time.Second)) }},
	{"deduplicator.TimeFromLayout.value", both, anyFailure, func(s *service) { s.retain(timeFromDate(bad(s, dateOf))) }},
	{"deduplicator.TimeFromUUIDv7.key", both, anyFailure, func(s *service) { s.retain(deduplicator.TimeFromUUIDv7(bad(s, newUUIDv7))) }},
	{"deduplicator.TimeFromULID.key", both, anyFailure, func(s *service) { s.retain(deduplicator.TimeFromULID(bad(s, newULID))) }},

	// Contexts.
	{"middleware.KeepContext.save", plugin, panics, func(s *service) { s.inKeptContext("save") }},
	{"middleware.KeepContext.restore", plugin, panics, func(s *service) { s.inKeptContext("restore") }},
	{"deduplicator.OutboxContext.save", both, panics, func(s *service) { s.inOutboxContext("save") }},
	{"deduplicator.OutboxContext.restore", both, panics, func(s *service) { s.inOutboxContext("restore") }},

	// Observers.
	{"middleware.Observer.Try", both, panics, func(s *service) { s.add(s.observe("Try")) }},
	{"middleware.Observer.Try (its result)", both, panics, func(s *service) { s.add(s.observe("Try ended")) }},
	{"middleware.Observer.Handler", both, anyFailure, func(s *service) { s.add(s.observe("Handler")) }},
	{"middleware.Observer.Send", plugin, panics, func(s *service) { s.add(s.observe("Send")) }},
	{"middleware.Observer.Send (its result)", plugin, panics, func(s *service) { s.add(s.observe("Send ended")) }},
	{"middleware.FailureObserver.Poisoned", middlewares, panics, func(s *service) { s.observeFailures("Poisoned") }},
	{"middleware.FailureObserver.Waits", middlewares, panics, func(s *service) { s.observeFailures("Waits") }},
	{"middleware.FailureObserver.Waits (its result)", middlewares, panics, func(s *service) { s.observeFailures("Waits ended") }},

	// Publishers, and their partition keys.
	{"middleware.NewFailureHandling.publisher", middlewares, anyFault, (*service).inPoisonPublisher},
	{"deduplicator.NewOutbox.publisher", both, anyFault, func(s *service) { s.publishTo(s.badOutputPublisher()) }},
	{"publisher of a handler", plugin, anyFault, func(s *service) { s.outputPublisher = s.badOutputPublisher() }},
	{"ordering.NewPublisher.pub", both, anyFailure, func(s *service) { s.publishTo(ordering.NewPublisher(s.badOutputPublisher(), orderID)) }},
	{"ordering.NewPublisher.key", both, anyFailure, func(s *service) { s.publishTo(ordering.NewPublisher(&s.outputs, bad(s, orderID))) }},
	{"producer.Publisher.pub", both, anyFailure, func(s *service) { s.publishTo(s.producer(s.badOutputPublisher(), orderID)) }},
	{"producer.Publisher.key", both, anyFailure, func(s *service) { s.publishTo(s.producer(&s.outputs, bad(s, orderID))) }},
	{"sqlshard.Config.Key", both, anyFailure, (*service).inSQLShardKey},
	{"broker.Config.Key (of an output)", both, anyFailure, (*service).inBrokerKeyOfOutput},
	{"broker.Config.Key (of a dead letter)", middlewares, anyFailure, (*service).inBrokerKeyOfDeadLetter},
	{"broker.Config.MessageType", both, panics, (*service).inMessageType},
}
