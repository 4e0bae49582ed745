package compat_test

import (
	"go/types"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// Store is an alias of an internal type. So its methods are public API, and so are those of each internal type that
// they take or return, such as sqldb.Dialect. Once released, they can never change.
func TestAPIThatIsReachableThroughStoreDoesNotGrow(t *testing.T) {
	t.Parallel()
	released := methodsBehindStore(t, sharedSource(t, baseline.Format3))
	require.Contains(t, released, "Tx.Wake", "Store's methods were not followed")
	for _, method := range methodsBehindStore(t, baseline.CurrentRoot(t)) {
		if !slices.Contains(released, method) {
			t.Errorf("programs can now call %s; make it a function, or a method of a type such as core.Engine", method)
		}
	}
}

// methodsBehindStore returns names such as Tx.Wake. They have no package, because an internal type may move.
func methodsBehindStore(t *testing.T, root string) []string {
	t.Helper()
	walk := typeWalk{visited: map[*types.Named]bool{}, methods: map[string]bool{}}
	walk.visit(publicPackages(t, root)[baseline.Module+"/deduplicator"].Scope().Lookup("Store").Type())
	return slices.Sorted(maps.Keys(walk.methods))
}

// typeWalk collects the exported methods, promoted ones too, of the internal types that are reachable from a type.
type typeWalk struct {
	visited map[*types.Named]bool
	methods map[string]bool
}

func (w typeWalk) visit(typ types.Type) {
	switch typ := types.Unalias(typ).(type) {
	case *types.Named:
		w.visitNamed(typ)
	case *types.Map:
		w.visit(typ.Key())
		w.visit(typ.Elem())
	case interface{ Elem() types.Type }: // a pointer, slice, array or channel
		w.visit(typ.Elem())
	case *types.Signature:
		w.visit(typ.Params())
		w.visit(typ.Results())
	case *types.Tuple:
		for variable := range typ.Variables() {
			w.visit(variable.Type())
		}
	case *types.Struct:
		for field := range typ.Fields() {
			if field.Exported() {
				w.visit(field.Type())
			}
		}
	}
}

func (w typeWalk) visitNamed(typ *types.Named) {
	if w.visited[typ] || !isInternal(typ.Obj().Pkg()) {
		return
	}
	w.visited[typ] = true
	w.visit(typ.Underlying())
	for _, receiver := range []types.Type{typ, types.NewPointer(typ)} {
		for selection := range types.NewMethodSet(receiver).Methods() {
			if method := selection.Obj(); method.Exported() {
				w.methods[typ.Obj().Name()+"."+method.Name()] = true
				w.visit(method.Type())
			}
		}
	}
}
