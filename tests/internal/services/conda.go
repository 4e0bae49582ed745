package services

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
)

// The official release of micromamba for Linux on x86-64.
const (
	micromambaRelease = "2.9.0-0"
	micromambaSHA256  = "366cd9cd8be14df1ab8ed50352a82111082a36686b2d389fdb79a92c3fafb3e3"
	micromambaURL     = "https://github.com/mamba-org/micromamba-releases/releases/download/" +
		micromambaRelease + "/micromamba-linux-64"
)

// condaEnvironment returns the prefix of an environment with the given packages from conda-forge.
func (c cache) condaEnvironment(ctx context.Context, packages []string) (string, error) {
	name := strings.ReplaceAll(strings.Join(packages, "_"), "=", "-")
	return c.entry(ctx, name, func(prefix string) error {
		micromamba, err := c.micromamba(ctx)
		if err != nil {
			return err
		}
		// All environments are linked from one package store, which is filled by one process at a time.
		store := filepath.Join(c.dir, "mamba")
		unlock, err := lockFile(ctx, filepath.Join(store, "lock"))
		if err != nil {
			return err
		}
		defer unlock()
		// With the user's home, micromamba would register the environment in ~/.conda.
		env := []string{"HOME=" + store, "XDG_CACHE_HOME=" + store, "MAMBA_ROOT_PREFIX=" + store}
		args := []string{"create", "--yes", "--quiet", "--prefix", prefix, "--override-channels", "-c", "conda-forge"}
		return run(ctx, env, micromamba, append(args, packages...)...)
	})
}

// micromamba returns the micromamba in PATH, or else a copy in the cache.
func (c cache) micromamba(ctx context.Context) (string, error) {
	path, err := exec.LookPath("micromamba")
	if err == nil {
		return path, nil
	}
	if runtime.GOARCH != "amd64" {
		return "", fmt.Errorf("put micromamba in PATH: it is downloaded for amd64 only, not for %s", runtime.GOARCH)
	}
	path, err = c.entry(ctx, "micromamba-"+micromambaRelease+"/micromamba", func(path string) error {
		return downloadProgram(ctx, micromambaURL, micromambaSHA256, path)
	})
	if err != nil {
		return "", fmt.Errorf("put micromamba in PATH: %w", err)
	}
	return path, nil
}

// downloadProgram writes an executable to path, provided that it has the expected checksum.
func downloadProgram(ctx context.Context, url, wantSHA256, path string) error {
	const maxSize = 100 << 20
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", url, response.Status)
	}
	program, err := io.ReadAll(io.LimitReader(response.Body, maxSize))
	if err != nil {
		return err
	}
	got := fmt.Sprintf("%x", sha256.Sum256(program))
	if got != wantSHA256 {
		return fmt.Errorf("%s has SHA-256 %s, want %s", url, got, wantSHA256)
	}
	return os.WriteFile(path, program, 0o700)
}
