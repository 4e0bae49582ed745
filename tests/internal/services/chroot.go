package services

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// debianSid returns a chroot with the versions of RabbitMQ and MariaDB that conda-forge lacks.
func (c cache) debianSid(ctx context.Context) (string, error) {
	debootstrap := location{}.find("debootstrap")
	if os.Geteuid() != 0 || debootstrap == "" {
		return "", errors.New("this version runs in a chroot of Debian sid, which needs root and debootstrap")
	}
	return c.entry(ctx, "debian-sid", func(root string) error {
		uri, err := debianURI(ctx)
		if err != nil {
			return err
		}
		// In its own mount namespace, an interrupted debootstrap leaves nothing mounted inside the cache.
		err = run(ctx, nil, "unshare", "--mount", debootstrap, "--variant=minbase",
			"--include=rabbitmq-server,mariadb-server-core,mariadb-client-core", "sid", root, uri)
		if err != nil {
			return err
		}
		// A minimal system has no hosts file, and Erlang resolves its node's name.
		return os.WriteFile(filepath.Join(root, "etc", "hosts"), []byte("127.0.0.1 localhost\n"), 0o600)
	})
}

// debianURI returns the archive that apt itself uses.
func debianURI(ctx context.Context) (string, error) {
	cmd := exec.CommandContext(ctx, "apt-get", "indextargets", "--format", "$(ORIGIN)|$(LABEL)|$(REPO_URI)", "Created-By: Packages")
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("apt-get indextargets: %w", err)
	}
	for line := range strings.Lines(string(out)) {
		if uri, ok := strings.CutPrefix(strings.TrimSpace(line), "Debian|Debian|"); ok {
			return uri, nil
		}
	}
	return "", errors.New("apt's sources name no Debian archive (apt-get update?)")
}
