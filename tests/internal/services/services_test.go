package services_test

import (
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestParse(t *testing.T) {
	t.Parallel()
	names, err := services.Parse(nil)
	if err != nil || !slices.Equal(names, services.Default()) {
		t.Errorf("nothing: got %v, %v", names, err)
	}
	names, err = services.Parse([]string{"redis", "kafka", "redis"})
	if err != nil || !slices.Equal(names, []services.Name{services.Redis, services.Kafka}) {
		t.Errorf("twice: got %v, %v", names, err)
	}
	if _, err = services.Parse([]string{"oracle"}); err == nil || !strings.Contains(err.Error(), "postgres") {
		t.Errorf("unknown: got %v, want an error that lists the names", err)
	}
}

func TestKafkaTakesOnlyAFullVersion(t *testing.T) {
	t.Parallel()
	for name, isValid := range map[string]bool{
		"kafka@2.8.2": true, "kafka@3.10.0": true, "kafka@3.9": false, "kafka@3.9.1.1": false, "kafka@new": false,
	} {
		if _, err := services.Parse([]string{name}); (err == nil) != isValid {
			t.Errorf("%s: got the error %v", name, err)
		}
	}
}

func TestExportIsReadBackByTheShell(t *testing.T) {
	t.Parallel()
	v := services.Variable{Name: "X", Value: `it's $HOME "a" \ b`}
	out, err := exec.Command("sh", "-c", v.Export()+`; printf %s "$X"`).Output()
	if err != nil || string(out) != v.Value {
		t.Errorf("got %q, %v", out, err)
	}
}
