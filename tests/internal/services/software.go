package services

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

// software describes the programs of a server and where they can come from.
type software struct {
	programs []string // the first is the server itself

	// An installed server is used only if its banner matches accepts. Without accepts, any version is.
	banner  func(ctx context.Context, program string) string
	accepts string

	conda  []string // package specifications, if conda-forge has the server
	sid    bool     // whether it comes from the Debian sid chroot instead
	debian string   // the packages to suggest if it comes from neither

	fetch func(ctx context.Context, c cache, at location) error // downloads whatever else the server needs
}

// location says where a server's programs are. The zero value means that they are installed on this machine.
type location struct {
	prefix string // a conda environment
	root   string // a chroot
}

// serverFolders hold what distributions keep out of PATH. They are searched first, because the rabbitmq-server in
// Debian's PATH is a wrapper that insists on the packaged user.
var serverFolders = []string{
	"/usr/lib/postgresql/*/bin", "/usr/lib/rabbitmq/bin", "/usr/lib/galera", "/usr/sbin", "/usr/local/sbin",
}

// folders returns the search path, as a process of the server sees it.
func (l location) folders() []string {
	switch {
	case l.prefix != "":
		return []string{filepath.Join(l.prefix, "lib/rabbitmq/sbin"), filepath.Join(l.prefix, "bin")}
	case l.root != "":
		return []string{"/usr/lib/rabbitmq/bin", "/usr/sbin", "/usr/bin"}
	}
	var folders []string
	for _, pattern := range serverFolders {
		matches, _ := filepath.Glob(pattern) // The patterns are well-formed.
		slices.Reverse(matches)              // The newest PostgreSQL goes first.
		folders = append(folders, matches...)
	}
	return append(folders, filepath.SplitList(os.Getenv("PATH"))...)
}

// find returns the path of a program or library, or "" if there is none.
func (l location) find(program string) string {
	for _, folder := range l.folders() {
		path := filepath.Join(folder, program)
		info, err := os.Stat(l.root + path)
		if err == nil && info.Mode().IsRegular() {
			return path
		}
	}
	return ""
}

// searchPath returns the PATH for the server's processes, whose scripts also need the system's utilities.
func (l location) searchPath() string {
	return strings.Join(append(l.folders(), os.Getenv("PATH"), "/usr/bin", "/bin"), ":")
}

// obtain finds the software on this machine or in the cache, and downloads it if the cache allows that.
func (s software) obtain(ctx context.Context, c cache) (at location, err error) {
	if runtime.GOOS != "linux" {
		return at, errors.New("starting servers needs Linux; see compose.yaml")
	}
	unusable := s.checkInstalled(ctx)
	switch {
	case unusable == nil:
	case s.conda != nil:
		at.prefix, err = c.condaEnvironment(ctx, s.conda)
	case s.sid:
		at.root, err = c.debianSid(ctx)
	default:
		err = fmt.Errorf("%w (Debian packages: %s)", unusable, s.debian)
	}
	if err == nil && s.fetch != nil {
		err = s.fetch(ctx, c, at)
	}
	return at, err
}

// checkInstalled returns why the programs on this machine cannot be used, or nil if they can.
func (s software) checkInstalled(ctx context.Context) error {
	var machine location
	for _, program := range s.programs {
		if machine.find(program) == "" {
			return fmt.Errorf("%s is not in PATH", program)
		}
	}
	server := machine.find(s.programs[0])
	if s.accepts != "" && !regexp.MustCompile(s.accepts).MatchString(s.banner(ctx, server)) {
		return fmt.Errorf("%s is not of the required version", server)
	}
	return nil
}

func versionFlag(ctx context.Context, program string) string {
	out, _ := exec.CommandContext(ctx, program, "--version").Output() // A program that fails matches no version.
	return string(out)
}

// rabbitBanner reads the version from the name of the core plugin, which is faster than starting Erlang.
func rabbitBanner(_ context.Context, program string) string {
	script, err := filepath.EvalSymlinks(program)
	if err != nil {
		return ""
	}
	plugins, _ := filepath.Glob(filepath.Join(filepath.Dir(script), "..", "plugins", "rabbit-*"))
	if len(plugins) == 0 {
		return ""
	}
	return strings.Replace(filepath.Base(plugins[0]), "-", " ", 1)
}
