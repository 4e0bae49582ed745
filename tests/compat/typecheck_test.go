package compat_test

import (
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/tools/go/packages"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// typeCheck checks packages as the compiler does, but generates no code, which is most of the compiler's work.
// packages.Load cannot do that: it either compiles the packages, or checks all their dependencies from source too.
type typeCheck struct {
	source    string                 // the checkout that has the packages
	isChecked func(path string) bool // selects the imports that are read from that checkout as well
	against   string                 // the checkout in which all other imports are compiled
}

// checkWithOwnLibrary returns the types of the packages that match the patterns in a checkout.
func checkWithOwnLibrary(t *testing.T, root string, patterns ...string) []*types.Package {
	t.Helper()
	isInModule := func(path string) bool { return strings.HasPrefix(path, baseline.Module) }
	checked, err := typeCheck{source: root, isChecked: isInModule, against: root}.run(t, patterns...)
	require.NoError(t, err)
	return checked
}

// run returns the types of the packages that match the patterns, or the first type error.
func (c typeCheck) run(t *testing.T, patterns ...string) ([]*types.Package, error) {
	t.Helper()
	const withoutCompiling = packages.NeedName | packages.NeedFiles | packages.NeedImports | packages.NeedDeps
	roots, err := packages.Load(&packages.Config{Context: t.Context(), Dir: c.source, Mode: withoutCompiling}, patterns...)
	require.NoError(t, err)
	require.NotEmpty(t, roots, "no package matches %v", patterns)

	imports := &sourceImporter{files: token.NewFileSet(), sources: map[string]*packages.Package{}}
	var dependencies []string
	packages.Visit(roots, func(p *packages.Package) bool {
		require.Empty(t, p.Errors)
		if !c.isChecked(p.PkgPath) {
			dependencies = append(dependencies, p.PkgPath)
			return false
		}
		imports.sources[p.PkgPath] = p
		return true
	}, nil)
	imports.compiled = compiledImporter(t, imports.files, c.against, dependencies)

	checked := make([]*types.Package, len(roots))
	for i, root := range roots {
		require.True(t, c.isChecked(root.PkgPath), "%s would not be checked", root.PkgPath)
		if checked[i], err = imports.Import(root.PkgPath); err != nil {
			return nil, err
		}
	}
	return checked, nil
}

// compiledImporter compiles the packages with these import paths in a checkout, and reads the compiler's output.
func compiledImporter(t *testing.T, files *token.FileSet, root string, paths []string) types.Importer {
	t.Helper()
	exports := map[string]string{}
	list := append([]string{"list", "-export", "-f", "{{.ImportPath}} {{.Export}}"}, paths...)
	for line := range strings.SplitSeq(runCompiler(t, root, list...), "\n") {
		path, file, _ := strings.Cut(line, " ")
		exports[path] = file
	}
	return importer.ForCompiler(files, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
}

// sourceImporter checks each of its sources when it is first imported.
type sourceImporter struct {
	files    *token.FileSet
	sources  map[string]*packages.Package
	compiled types.Importer // for all other packages
}

func (s *sourceImporter) Import(path string) (_ *types.Package, err error) {
	p := s.sources[path]
	if p == nil {
		return s.compiled.Import(path)
	}
	if p.Types != nil {
		return p.Types, nil
	}
	syntax := make([]*ast.File, len(p.GoFiles))
	for i, name := range p.GoFiles {
		if syntax[i], err = parser.ParseFile(s.files, name, nil, parser.SkipObjectResolution); err != nil {
			return nil, err
		}
	}
	checked, err := (&types.Config{Importer: s}).Check(path, s.files, syntax, nil)
	if err != nil {
		return nil, err
	}
	p.Types = checked
	return checked, nil
}
