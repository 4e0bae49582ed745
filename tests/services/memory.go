package main

import (
	"context"
	"errors"
	"os"
	"slices"
	"syscall"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	sharedMemory = "/dev/shm"
	memoryNeeded = 4 << 30 // bytes

	mountNoExec = 8 // Linux's ST_NOEXEC. Go and Kafka run code from their temporary folders.
)

// inMemory calls run with temporary files in memory, if there is room. The tests create and sync thousands of files. They
// kill processes but never the machine, so they prove the same there.
//
// The servers' data goes there too, unless the user has chosen its folder or has started one of the servers.
func inMemory(ctx context.Context, m *services.Manager, names []services.Name, run func(*services.Manager) error) (err error) {
	var mount syscall.Statfs_t
	if syscall.Statfs(sharedMemory, &mount) != nil || mount.Bavail*uint64(mount.Bsize) < memoryNeeded || mount.Flags&mountNoExec != 0 {
		return run(m)
	}
	dir, err := os.MkdirTemp(sharedMemory, "test")
	if err != nil {
		return run(m)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if err := errors.Join(os.Chmod(dir, 0o755), os.Setenv("GOTMPDIR", dir)); err != nil { // PostgreSQL may run as another user.
		return err
	}
	isRunning := func(server services.Server) bool { return server.Source == services.OwnInstance }
	if os.Getenv(services.StateVariable) == "" && !slices.ContainsFunc(m.Status(ctx, names...), isRunning) {
		if m, err = services.Open(dir); err != nil {
			return err
		}
		m.Log(logLine)
	}
	return run(m)
}
