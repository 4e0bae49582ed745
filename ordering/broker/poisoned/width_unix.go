//go:build linux || darwin || freebsd

package main

import (
	"os"
	"syscall"
	"unsafe"
)

// terminalWidth returns 0 if the file is no terminal.
func terminalWidth(file *os.File) int {
	var size struct{ _, columns, _, _ uint16 }
	//nolint:gosec // The kernel fills in a struct winsize, which has this layout.
	_, _, errno := syscall.Syscall(syscall.SYS_IOCTL, file.Fd(), syscall.TIOCGWINSZ, uintptr(unsafe.Pointer(&size)))
	if errno == 0 && size.columns == 0 {
		return defaultWidth
	}
	return int(size.columns)
}
