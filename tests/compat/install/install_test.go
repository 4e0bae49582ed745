// Package install_test adds the library to a service with the README's commands. It compiles a second set of
// dependencies, so it runs only through make test-install.
package install_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const library = "github.com/watermillidempotent/watermill-idempotent"

// clients are the service's versions before and after. The new ones are those of go.mod.
var clients = map[string]struct{ pinned, after string }{
	"github.com/IBM/sarama":        {"v1.43.3", "v1.63.0"},
	"github.com/redis/go-redis/v9": {"v9.7.3", "v9.24.1"},
	"go.opentelemetry.io/otel":     {"v1.35.0", "v1.48.0"},
	"github.com/jackc/pgx/v5":      {"v5.7.6", "v5.14.1"},
}

func TestReadmesCommandsBuildAServiceWithOlderClients(t *testing.T) { //nolint:paralleltest // The subtests share downloads.
	if os.Getenv("TEST_INSTALL") == "" {
		t.Skip("make test-install runs this")
	}
	get, tidy := readmeCommands(t)
	repository, goEnv := snapshot(t), isolatedGo(t)
	for name, publish := range map[string]func(*testing.T, shell) release{"git": asGitURL, "zip": asModuleZip} {
		t.Run(name, func(t *testing.T) {
			release := publish(t, repository)
			service := shell{dir: t.TempDir(), env: append(goEnv(release.proxy), release.env...)}
			service.add(t, "service")
			service.run(t, "go", "mod", "init", "service")
			for module, version := range clients {
				service.run(t, "go", "mod", "edit", "-require", module+"@"+version.pinned)
			}
			service.run(t, "go", "mod", "tidy")
			before := service.versions(t)

			service.run(t, get...)
			service.add(t, "plugin")
			service.run(t, tidy...)
			service.run(t, "go", "build", "-trimpath", ".")

			service.add(t, "adapters")
			service.run(t, tidy...)
			service.run(t, "go", "build", "-trimpath", ".")
			assert.Contains(t, service.run(t, "./service", "version"), library+" "+release.version+"\n")

			bin := t.TempDir()
			operator := shell{dir: bin, env: append([]string{"GOBIN=" + bin}, service.env...)}
			operator.run(t, "go", "install", "-trimpath", library+"/ordering/broker/poisoned@latest")
			assert.Contains(t, operator.run(t, "./poisoned", "help", "requeue"), "--to-group")

			after := service.versions(t)
			for module, version := range clients {
				assert.Equal(t, version.pinned, before[module], module)
				assert.Equal(t, version.after, after[module], module)
			}
			for module, version := range before {
				if after[module] != version {
					t.Logf("%s moves from %s to %s", module, version, after[module])
				}
			}
		})
	}
}

func readmeCommands(t *testing.T) (get, tidy []string) {
	t.Helper()
	readme, err := os.ReadFile("../../../README.md")
	require.NoError(t, err)
	match := regexp.MustCompile(`(?m)^(go get [^#\n]+).*\n(go mod [^#\n]+)`).FindStringSubmatch(string(readme))
	require.NotNil(t, match, "the README has no go get that is followed by go mod")
	return strings.Fields(match[1]), strings.Fields(match[2])
}

// isolatedGo returns the environment of a go command that asks the given proxy first. Its module cache is temporary, so
// that the made-up releases do not reach the real one, from which it copies what is there already.
func isolatedGo(t *testing.T) func(proxy string) []string {
	t.Helper()
	goEnv := func(name string) string { return strings.TrimSpace(shell{}.run(t, "go", "env", name)) }
	cache, flags := t.TempDir(), goEnv("GOFLAGS")+" -modcacherw"
	proxies := "file://" + filepath.Join(goEnv("GOMODCACHE"), "cache/download") + "," + goEnv("GOPROXY")
	return func(proxy string) []string {
		return []string{
			"GOWORK=off", "GOMODCACHE=" + cache, "GOFLAGS=" + flags, "GONOSUMDB=" + library,
			"GOPROXY=" + strings.TrimPrefix(proxy+","+proxies, ","),
		}
	}
}

// shell runs commands in a folder.
type shell struct {
	dir string
	env []string
}

func (s shell) run(t *testing.T, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	command := exec.CommandContext(t.Context(), args[0], args[1:]...)
	command.Dir, command.Stderr = s.dir, &stderr
	command.Env = append(command.Environ(), s.env...)
	out, err := command.Output()
	require.NoError(t, err, "%s\n%s", command, &stderr)
	return string(out)
}

// add copies a part of the service from testdata.
func (s shell) add(t *testing.T, part string) {
	t.Helper()
	require.NoError(t, os.CopyFS(s.dir, os.DirFS(filepath.Join("testdata", part))))
}

// versions returns those of the modules that the service links.
func (s shell) versions(t *testing.T) map[string]string {
	t.Helper()
	versions := map[string]string{}
	for line := range strings.Lines(s.run(t, "go", "list", "-deps", "-f", "{{with .Module}}{{.Path}} {{.Version}}{{end}}")) {
		module, version, _ := strings.Cut(strings.TrimSpace(line), " ")
		versions[module] = version
	}
	return versions
}
