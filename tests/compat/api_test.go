// Package compat_test checks the public API, the upgrade of the last release's programs, and the stored data of every
// format. Run it with make compat.
package compat_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/tools/go/packages"
	"golang.org/x/tools/go/types/typeutil"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// A program can use an internal type that it reaches, although go doc does not show it. That would freeze the type.
func TestPublicAPIReachesNoInternalType(t *testing.T) {
	t.Parallel()
	config := &packages.Config{
		Context: t.Context(), Dir: baseline.CurrentRoot(t), Mode: packages.NeedName | packages.NeedTypes,
	}
	loaded, err := packages.Load(config, "./...")
	require.NoError(t, err)
	var public []string
	for _, p := range loaded {
		if p.Name == "main" || isInternal(p.Types) {
			continue
		}
		require.Empty(t, p.Errors)
		public = append(public, p.PkgPath)
		for _, leak := range leaksOf(p.Types) {
			t.Error(leak)
		}
	}
	require.Contains(t, public, baseline.Module+"/deduplicator")
}

func TestEachWayToReachAnInternalTypeIsFound(t *testing.T) {
	t.Parallel()
	hidden := typeCheck(t, "internal/hidden", "package hidden; type T struct{}; type Open struct{ Field T }", nil)
	for declaration, leaks := range map[string]bool{
		"func F(...hidden.T) {}":                                               true,
		"func F() (_ map[string][]*hidden.T) { return }":                       true,
		"func F[V interface{ int | hidden.T }]() {}":                           true,
		"type A = hidden.T":                                                    true,
		"type D hidden.Open":                                                   true,
		"type S struct{ Field chan hidden.T }":                                 true,
		"type S struct{ hidden.T }":                                            true,
		"type S struct{ inner }; type inner struct{ Field hidden.T }":          true,
		"type S struct{ inner }; type inner int; func (*inner) M(hidden.T) {}": true,
		"type I interface{ M() hidden.T }":                                     true,
		"var V box[hidden.T]; type box[V any] struct{}":                        true,
		"var V func(result); type result struct{ Field hidden.T }":             true,
		"type S struct{ open }; type open = hidden.Open":                       true,
		"type S struct{ opaque }; type opaque = hidden.T":                      false,
		"type D hidden.T":                                                      false,
		"type S struct{ field hidden.T; Next *S }":                             false,
		"type I interface{ m() hidden.T }":                                     false,
		"func f(hidden.T) {}":                                                  false,
	} {
		found := leaksOf(typeCheck(t, "public", `package public; import "hidden"; `+declaration, hidden))
		assert.Equal(t, leaks, len(found) > 0, "%s: %v", declaration, found)
	}
}

// typeCheck returns a package of one file, in a folder of the library.
func typeCheck(t *testing.T, folder, source string, imported *types.Package) *types.Package {
	t.Helper()
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, "source.go", source, 0)
	require.NoError(t, err)
	config := types.Config{Importer: onlyImport{imported}}
	checked, err := config.Check(baseline.Module+"/"+folder, files, []*ast.File{file}, nil)
	require.NoError(t, err)
	return checked
}

type onlyImport struct{ imported *types.Package }

func (o onlyImport) Import(string) (*types.Package, error) { return o.imported, nil }

func isOurs(p *types.Package) bool { return p != nil && strings.HasPrefix(p.Path(), baseline.Module) }

func isInternal(p *types.Package) bool {
	return isOurs(p) && strings.Contains(p.Path()+"/", "/internal/")
}

// leaksOf describes each way in which a program gets from the package's exported names to an internal type.
func leaksOf(p *types.Package) []string {
	walk := &typeWalk{visited: map[types.Type]bool{}}
	for _, name := range p.Scope().Names() {
		walk.visitMember(p.Name(), p.Scope().Lookup(name))
	}
	return walk.leaks
}

// typeWalk follows what a program can follow: exported fields and methods, and the parts of their types.
type typeWalk struct {
	visited map[types.Type]bool
	leaks   []string
}

func (w *typeWalk) visitMember(owner string, member types.Object) {
	if member.Exported() {
		w.visit(owner+"."+member.Name(), member.Type())
	}
}

func (w *typeWalk) visit(path string, typ types.Type) {
	switch typ := types.Unalias(typ).(type) {
	case *types.Named:
		w.visitNamed(path, typ)
	case *types.Map:
		w.visit(path, typ.Key())
		w.visit(path, typ.Elem())
	case interface{ Elem() types.Type }: // a pointer, slice, array or channel
		w.visit(path, typ.Elem())
	case *types.Signature:
		w.visitConstraints(path, typ.TypeParams())
		w.visit(path, typ.Params())
		w.visit(path, typ.Results())
	case *types.Tuple:
		for variable := range typ.Variables() {
			w.visit(path, variable.Type())
		}
	case *types.Struct:
		w.visitFields(path, typ)
	case *types.Interface:
		for method := range typ.ExplicitMethods() {
			w.visitMember(path, method)
		}
		for embedded := range typ.EmbeddedTypes() {
			w.visit(path, embedded)
		}
	case *types.Union:
		for term := range typ.Terms() {
			w.visit(path, term.Type())
		}
	}
}

func (w *typeWalk) visitNamed(path string, typ *types.Named) {
	if isInternal(typ.Obj().Pkg()) {
		w.leaks = append(w.leaks, path+" reaches "+strings.ReplaceAll(typ.String(), baseline.Module+"/", ""))
		return
	}
	for argument := range typ.TypeArgs().Types() {
		w.visit(path, argument)
	}
	if w.visited[typ.Origin()] || !isOurs(typ.Obj().Pkg()) {
		return
	}
	w.visited[typ.Origin()] = true
	path = typ.Obj().Pkg().Name() + "." + typ.Obj().Name()
	w.visitConstraints(path, typ.TypeParams())
	w.visit(path, typ.Underlying())
	for method := range typ.Methods() {
		w.visitMember(path, method)
	}
}

func (w *typeWalk) visitFields(path string, typ *types.Struct) {
	for field := range typ.Fields() {
		w.visitMember(path, field)
		// A program cannot name an embedded field that is not exported, but it can name what that field promotes.
		if field.Embedded() && !field.Exported() && promotes(field.Type()) {
			w.visit(path+"."+field.Name(), field.Type())
		}
	}
}

// promotes reports whether a type has an exported method or field.
func promotes(typ types.Type) bool {
	if pointer, ok := types.Unalias(typ).(*types.Pointer); ok {
		typ = pointer.Elem()
	}
	isExported := func(method *types.Selection) bool { return method.Obj().Exported() }
	if slices.ContainsFunc(typeutil.IntuitiveMethodSet(typ, nil), isExported) {
		return true
	}
	fields, isStruct := typ.Underlying().(*types.Struct)
	return isStruct && slices.ContainsFunc(slices.Collect(fields.Fields()), func(field *types.Var) bool {
		return field.Exported() || field.Embedded() && promotes(field.Type())
	})
}

func (w *typeWalk) visitConstraints(path string, parameters *types.TypeParamList) {
	for parameter := range parameters.TypeParams() {
		w.visit(path, parameter.Constraint())
	}
}
