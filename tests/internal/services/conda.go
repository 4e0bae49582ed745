package services

import (
	"archive/tar"
	"compress/bzip2"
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

// conda-forge's package of micromamba for Linux on x86-64. The checksum is that of the program in it.
const (
	micromambaRelease = "2.9.0-0"
	micromambaSHA256  = "366cd9cd8be14df1ab8ed50352a82111082a36686b2d389fdb79a92c3fafb3e3"
	micromambaURL     = "https://conda.anaconda.org/conda-forge/linux-64/micromamba-" + micromambaRelease + ".tar.bz2"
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
		return downloadProgram(ctx, micromambaURL, "bin/micromamba", micromambaSHA256, path)
	})
	if err != nil {
		return "", fmt.Errorf("put micromamba in PATH: %w", err)
	}
	return path, nil
}

// downloadProgram writes the named executable of a .tar.bz2 archive to path, provided that it has the expected checksum.
func downloadProgram(ctx context.Context, url, name, wantSHA256, path string) error {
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
	program, err := readFromArchive(bzip2.NewReader(response.Body), name)
	if err != nil {
		return fmt.Errorf("read %s from %s: %w", name, url, err)
	}
	got := fmt.Sprintf("%x", sha256.Sum256(program))
	if got != wantSHA256 {
		return fmt.Errorf("%s in %s has SHA-256 %s, want %s", name, url, got, wantSHA256)
	}
	return os.WriteFile(path, program, 0o700)
}

// readFromArchive returns the content of one file of a tar archive, or io.EOF if the archive has no such file.
func readFromArchive(archive io.Reader, name string) ([]byte, error) {
	const maxSize = 100 << 20
	files := tar.NewReader(archive)
	for {
		header, err := files.Next()
		if err != nil {
			return nil, err
		}
		if header.Name == name {
			return io.ReadAll(io.LimitReader(files, maxSize))
		}
	}
}
