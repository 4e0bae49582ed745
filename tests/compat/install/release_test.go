package install_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// release is a version of the library, and how the go command finds it.
type release struct {
	version string
	proxy   string
	env     []string
}

// snapshot commits the checkout's files, with their uncommitted changes, to a new repository.
func snapshot(t *testing.T) shell {
	t.Helper()
	repository := shell{dir: t.TempDir(), env: []string{"GIT_CONFIG_GLOBAL=" + os.DevNull}}
	names := shell{dir: "../../.."}.run(t, "git", "ls-files", "--cached", "--others", "--exclude-standard")
	for name := range strings.Lines(names) {
		name = strings.TrimSuffix(name, "\n")
		content, err := os.ReadFile(filepath.Join("../../..", name))
		if errors.Is(err, fs.ErrNotExist) { // It is deleted, but still in the index.
			continue
		}
		require.NoError(t, err)
		write(t, filepath.Join(repository.dir, name), content)
	}
	repository.run(t, "git", "init")
	repository.run(t, "git", "add", ".")
	repository.run(t, "git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", "snapshot")
	return repository
}

// asGitURL redirects the library's address to the repository. Git may use no other protocol than file.
func asGitURL(t *testing.T, repository shell) release {
	t.Helper()
	const version = "v0.1.0"
	repository.run(t, "git", "tag", version)
	return release{version: version, env: []string{
		"GONOPROXY=" + library, "GIT_ALLOW_PROTOCOL=file", "GIT_CONFIG_COUNT=1",
		"GIT_CONFIG_KEY_0=url.file://" + repository.dir + ".insteadOf", "GIT_CONFIG_VALUE_0=https://" + library,
	}}
}

// asModuleZip puts the module into a proxy that is a folder.
func asModuleZip(t *testing.T, repository shell) release {
	t.Helper()
	const version = "v0.2.0"
	archive := repository.run(t, "git", "archive", "--format=zip", "--prefix="+library+"@"+version+"/", "HEAD",
		"--", ".", ":!examples", ":!tests") // Those are other modules.
	goMod, err := os.ReadFile(filepath.Join(repository.dir, "go.mod"))
	require.NoError(t, err)

	proxy := t.TempDir()
	for name, content := range map[string][]byte{
		"list":            []byte(version + "\n"),
		version + ".info": []byte(`{"Version": "` + version + `"}`),
		version + ".mod":  goMod,
		version + ".zip":  []byte(archive),
	} {
		write(t, filepath.Join(proxy, library, "@v", name), content)
	}
	return release{version: version, proxy: "file://" + proxy}
}

func write(t *testing.T, path string, content []byte) {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(t, os.WriteFile(path, content, 0o600))
}
