package core_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
)

// The tests of faults run again here, with a repository on the handle of middleware.JoinDB in place of the transaction.
func TestFaultsThroughJoinDB(t *testing.T) {
	t.Parallel()
	access.Rerun(t,
		TestSessionWithoutItsTransactionIsNotEnded,
		TestConnectionWhoseSessionIsBeingEndedLeavesThePool,
		TestConnectionEndsBeforeTheCommit,
		TestHiddenErrorIsFoundOut,
		TestConnectionIsReplacedAfterAnIgnoredError,
		TestCommitThatTheDatabaseRefusesIsAnOrdinaryFailure,
		TestTransactionThatMySQLRefusesToEndLeavesThePool,
		TestChainedOpeningIsRolledBackAfterAFailedCommit,
		TestChainEndsTheSessionOfALostOpening,
		TestChainGoesOnAfterADeadlock,
	)
	access.Rotate(t, 0,
		TestSessionIsEndedOnceAConnectionIsFree,
		TestContextEndsDuringTheCommit,
		TestSilentCommit,
		TestConnectionOfALostCommitIsGivenUp,
		TestPendingCommitIsLeftAlone,
		TestOutcomeIsUnknownWhileTheDatabaseIsAway,
		TestSessionIsEndedWhereverItsHandlerLosesTheConnection,
		TestStatementThatOutlastsItsMessageIsEnded,
		TestLostSessionIsEndedAfterAnOutage,
	)
}
