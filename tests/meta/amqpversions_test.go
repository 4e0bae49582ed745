package meta_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

const (
	amqpV2 = "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqpV3 = "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
)

func goList(t *testing.T, args ...string) []string {
	t.Helper()
	return strings.Fields(baseline.Go(t, root, append([]string{"list"}, args...)...))
}

func TestOnlyItsConverterLinksWatermillAMQPv3(t *testing.T) {
	t.Parallel()
	const converter = "ordering/amqpshard/amqpv3"
	args := []string{"-deps"}
	for folder := range libraryPackages(t) {
		if folder != converter {
			args = append(args, "./"+folder)
		}
	}
	linked := goList(t, args...)
	require.Contains(t, linked, amqpV2)
	require.NotContains(t, linked, amqpV3)
	require.Contains(t, goList(t, "-deps", "./"+converter), amqpV3)
}

// The example uses both constructors and WithConsistentHash, and its package's tests compile it.
func TestServiceOnWatermillAMQPv3ImportsNoV2(t *testing.T) {
	t.Parallel()
	imports := goList(t, "-f", `{{join .XTestImports " "}}`, "./ordering/amqpshard/amqpv3/example_test.go")
	require.Contains(t, imports, amqpV3)
	require.NotContains(t, imports, amqpV2)
}
