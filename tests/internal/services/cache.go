package services

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// cache is the folder that holds all downloads. Checkouts and processes share it.
type cache struct {
	dir      string
	download bool // whether missing entries may be downloaded
	log      func(text string)
}

func cacheFolder() (string, error) {
	const name = "watermill-idempotent"
	dir := os.Getenv(CacheVariable)
	if dir != "" {
		return filepath.Abs(dir)
	}
	if os.Geteuid() == 0 {
		// PostgreSQL refuses to run as root, and other accounts cannot execute programs in root's home.
		return filepath.Join("/var/cache", name), nil
	}
	dir, err := os.UserCacheDir()
	return filepath.Join(dir, name), err
}

// entry returns the path of a cache entry, and calls fill to create it if it is missing or incomplete. Entries are
// filled in place and then marked as complete, because a conda environment cannot be renamed.
func (c cache) entry(ctx context.Context, name string, fill func(path string) error) (string, error) {
	path := filepath.Join(c.dir, name)
	marker := path + ".complete"
	complete := func() bool { return exists(path) && exists(marker) }
	if complete() {
		return path, nil
	}
	if !c.download {
		return "", fmt.Errorf("%s is not installed: run make test-all, or set %s=1", name, DownloadVariable)
	}
	unlock, err := lockFile(ctx, path+".lock")
	if err != nil {
		return "", err
	}
	defer unlock()
	if complete() {
		return path, nil
	}
	c.log("installing " + path)
	for _, leftover := range []string{marker, path} {
		if err := os.RemoveAll(leftover); err != nil {
			return "", err
		}
	}
	if err := fill(path); err != nil {
		return "", fmt.Errorf("install %s: %w", name, err)
	}
	return path, os.WriteFile(marker, nil, 0o600)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// lockFile waits for an exclusive lock, which excludes other goroutines as well as other processes.
func lockFile(ctx context.Context, path string) (unlock func(), err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, err
	}
	file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	err = poll(ctx, func() bool { return syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) == nil })
	if err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("waiting for the process that holds %s: %w", path, err)
	}
	return func() { _ = file.Close() }, nil
}

// run runs a command with additional environment variables, and puts the end of its output into the error.
func run(ctx context.Context, env []string, program string, args ...string) error {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = append(os.Environ(), env...)
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.WaitDelay = 30 * time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		lines := strings.Split(strings.TrimSpace(string(out)), "\n")
		tail := lines[max(0, len(lines)-tailLines):]
		return fmt.Errorf("%s: %w\n%s", filepath.Base(program), err, strings.Join(tail, "\n"))
	}
	return nil
}
