// Command report writes the figures of the README, the manual and tests/bench/README.md from benchmark output:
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
	if err := run(".", io.TeeReader(os.Stdin, os.Stdout)); err != nil {
		fmt.Fprintln(os.Stderr, "report:", err)
		os.Exit(1)
	}
}

// base is the path of the page, its chart and the stored results, without the extension.
const base = "docs/reference/performance"

// pages has the generated sections of each page.
var pages = map[string]map[string]string{
	"README.md":    readmeSections,
	base + ".md":   sections,
	regressionPage: regressionSections,
}

const regressionPage = "tests/bench/README.md"

func run(root string, input io.Reader) error {
	stored, err := os.ReadFile(filepath.Join(root, base+".txt"))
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
	files, err := render(root, r)
	if err != nil {
		return err
	}
	for path, content := range files {
		if err := os.WriteFile(filepath.Join(root, path), []byte(content), 0o644); err != nil {
			return err
		}
	}
	if strings.Contains(string(measured), "FAIL") {
		return errors.New("a benchmark failed; its earlier results, if any, were kept")
	}
	return nil
}

// render returns the content that the results give each file, by its path.
func render(root string, r results) (map[string]string, error) {
	files := map[string]string{base + ".txt": r.String(), base + ".svg": chart(r)}
	for path, sections := range pages {
		page, err := os.ReadFile(filepath.Join(root, path))
		if err != nil {
			return nil, err
		}
		if files[path], err = fillPage(string(page), sections, r); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
	}
	return files, nil
}

// fillPage replaces what is between the comments "generated NAME" and "end".
func fillPage(page string, sections map[string]string, r results) (string, error) {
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
