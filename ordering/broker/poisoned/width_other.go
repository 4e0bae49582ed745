//go:build !(linux || darwin || freebsd)

package main

import "os"

// terminalWidth returns 0 if the file is no terminal.
func terminalWidth(file *os.File) int {
	if info, err := file.Stat(); err != nil || info.Mode()&os.ModeCharDevice == 0 {
		return 0
	}
	return defaultWidth
}
