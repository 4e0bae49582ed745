package services

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestCacheEntryIsFilledOnceAndAgainAfterAFailure(t *testing.T) {
	t.Parallel()
	c := cache{dir: t.TempDir(), log: func(string) {}}
	var fills atomic.Int32
	fill := func(path string) error {
		fills.Add(1)
		return os.Mkdir(path, 0o700)
	}
	_, err := c.entry(t.Context(), "server", fill)
	require.ErrorContains(t, err, DownloadVariable)

	c.download = true
	interrupted := errors.New("interrupted")
	_, err = c.entry(t.Context(), "server", func(path string) error {
		return errors.Join(os.Mkdir(path, 0o700), interrupted)
	})
	require.ErrorIs(t, err, interrupted)
	var callers sync.WaitGroup
	for range 4 {
		callers.Go(func() {
			_, err := c.entry(t.Context(), "server", fill)
			assert.NoError(t, err)
		})
	}
	callers.Wait()
	require.EqualValues(t, 1, fills.Load())
}

func TestDownloadKeepsOnlyAProgramWithTheExpectedChecksum(t *testing.T) {
	t.Parallel()
	program := []byte("#!/bin/sh\n") // The archive has this as bin/whole, and its first four bytes as bin/cut.
	server := httptest.NewServer(http.FileServer(http.Dir("testdata")))
	defer server.Close()
	checksum, path := fmt.Sprintf("%x", sha256.Sum256(program)), filepath.Join(t.TempDir(), "program")
	archive := server.URL + "/programs.tar.bz2"

	require.ErrorContains(t, downloadProgram(t.Context(), server.URL+"/missing", "bin/whole", checksum, path), "404")
	require.ErrorContains(t, downloadProgram(t.Context(), archive, "bin/missing", checksum, path), "bin/missing")
	require.ErrorContains(t, downloadProgram(t.Context(), archive, "bin/cut", checksum, path), "SHA-256")
	require.NoFileExists(t, path)
	require.NoError(t, downloadProgram(t.Context(), archive, "bin/whole", checksum, path))
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.NotZero(t, info.Mode()&0o100, "it must be executable")
}
