// Command report writes the tables and the chart of docs/reference/performance.md from benchmark output:
//
//	make bench | go run ./tests/bench/report
//
// It merges its input into docs/reference/performance.txt, so a single benchmark can be measured again. Run it in the
// repository's root.
package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
)

func main() {
	if err := run("docs/reference", io.TeeReader(os.Stdin, os.Stdout)); err != nil {
		fmt.Fprintln(os.Stderr, "report:", err)
		os.Exit(1)
	}
}

func run(dir string, input io.Reader) error {
	base := filepath.Join(dir, "performance")
	page, err := os.ReadFile(base + ".md")
	if err != nil {
		return err
	}
	stored, err := os.ReadFile(base + ".txt")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	measured, err := io.ReadAll(input)
	if err != nil {
		return err
	}
	r, err := parse(string(stored) + "\n" + string(measured))
	if err != nil {
		return err
	}
	updated, err := fillPage(string(page), r)
	if err != nil {
		return err
	}
	for extension, content := range map[string]string{".txt": r.String(), ".md": updated, ".svg": chart(r)} {
		if err := os.WriteFile(base+extension, []byte(content), 0o644); err != nil {
			return err
		}
	}
	if strings.Contains(string(measured), "FAIL") {
		return errors.New("a benchmark failed; its earlier results, if any, were kept")
	}
	return nil
}

// fillPage replaces what is between the comments "generated NAME" and "end".
func fillPage(page string, r results) (string, error) {
	const end = "<!-- end -->"
	for name, template := range sections {
		start := "<!-- generated " + name + " -->"
		before, rest, _ := strings.Cut(page, start)
		_, after, found := strings.Cut(rest, end)
		if !found {
			return "", fmt.Errorf("the page lacks %s followed by %s", start, end)
		}
		page = before + start + "\n" + r.expand(template) + "\n\n" + end + after
	}
	return page, nil
}
