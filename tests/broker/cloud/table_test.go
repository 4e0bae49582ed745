// Package cloud_test runs the rows of docs/brokers/other.md that need a cloud's SDK, on local stand-ins. It is a module of its
// own, outside the workspace, because the SDKs are slow to compile. make test-pubsubs runs it.
package cloud_test

import (
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"sync/atomic"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

// TestMain keeps the SDKs from the metadata service of a real cloud, on which the tests may be running. Amazon's has a
// switch for that. Google's has none, so it gets a local address, which it has no reason to call.
func TestMain(m *testing.M) {
	var lookups atomic.Int64
	metadata := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		lookups.Add(1)
		w.WriteHeader(http.StatusNotFound)
	}))
	for name, value := range map[string]string{
		"AWS_EC2_METADATA_DISABLED": "true",
		"GCE_METADATA_HOST":         metadata.Listener.Addr().String(),
	} {
		if err := os.Setenv(name, value); err != nil {
			log.Fatal(err)
		}
	}
	m.Run()
	metadata.Close()
	if count := lookups.Load(); count > 0 {
		log.Fatalf("a client has made %d requests for instance metadata", count)
	}
}

var table = []contract.Row{
	{Name: "google", Open: google{}.open},
	{Name: "google ordering keys", Open: google{ordering: true, resumes: true}.open, Ordered: true},
	{Name: "sqs", Open: sqsQueues{}.open, Deadline: lease},
	{Name: "sqs fifo", Open: sqsQueues{fifo: true}.open, Ordered: true, Deadline: lease},
	{Name: "sns", Open: snsTopics, Deadline: lease},
}

func TestContract(t *testing.T) {
	t.Parallel()
	contract.Run(t, table)
}

func TestFailureHandling(t *testing.T) {
	t.Parallel()
	contract.RunFailureHandling(t, table)
}
