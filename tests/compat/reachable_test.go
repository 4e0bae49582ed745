package compat_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// typeComparison covers what apidiff does not: JSON names, and internal types that a program reaches through an alias,
// a field or a signature. A program cannot name such a type, so it may move or be renamed, but it must keep its members.
type typeComparison struct {
	successors map[string]string // from the released name of a type to its current one
	problems   []string
}

func newTypeComparison() *typeComparison { return &typeComparison{successors: map[string]string{}} }

func (c *typeComparison) report(path, format string, args ...any) {
	c.problems = append(c.problems, path+": "+fmt.Sprintf(format, args...))
}

func (c *typeComparison) comparePackages(before, after *types.Package) {
	for _, name := range before.Scope().Names() {
		if successor := after.Scope().Lookup(name); successor != nil && successor.Exported() {
			c.compare(before.Name()+"."+name, before.Scope().Lookup(name).Type(), successor.Type())
		}
	}
}

func (c *typeComparison) compare(path string, before, after types.Type) {
	before, after = types.Unalias(before), types.Unalias(after)
	if reflect.TypeOf(before) != reflect.TypeOf(after) || !c.compareSameKind(path, before, after) {
		c.report(path, "changed from %v to %v", before, after)
	}
}

// compareSameKind returns false if the types themselves differ. It reports differences in their parts.
func (c *typeComparison) compareSameKind(path string, before, after types.Type) bool {
	switch before := before.(type) {
	case *types.Named:
		return c.compareNamed(path, before, after.(*types.Named))
	case *types.Pointer:
		c.compare(path, before.Elem(), after.(*types.Pointer).Elem())
	case *types.Slice:
		c.compare(path, before.Elem(), after.(*types.Slice).Elem())
	case *types.Map:
		c.compare(path, before.Key(), after.(*types.Map).Key())
		c.compare(path, before.Elem(), after.(*types.Map).Elem())
	case *types.Signature:
		after := after.(*types.Signature)
		c.compare(path, before.Params(), after.Params())
		c.compare(path+"()", before.Results(), after.Results())
		return before.Variadic() == after.Variadic()
	case *types.Tuple:
		after := after.(*types.Tuple)
		for i := range min(before.Len(), after.Len()) {
			c.compare(path, before.At(i).Type(), after.At(i).Type())
		}
		return before.Len() == after.Len()
	case *types.Interface:
		c.compareMethods(path, before, after)
		return before.NumMethods() == after.(*types.Interface).NumMethods()
	case *types.Struct:
		c.compareFields(path, before, after.(*types.Struct))
	default:
		return before.String() == after.String()
	}
	return true
}

func (c *typeComparison) compareNamed(path string, before, after *types.Named) bool {
	if !isOurs(before.Obj().Pkg()) {
		return before.String() == after.String()
	}
	// A program passes the result of one method to another, so a type has the same successor everywhere.
	if successor, seen := c.successors[before.String()]; seen {
		return successor == after.String()
	}
	c.successors[before.String()] = after.String()
	c.compare(path, before.Underlying(), after.Underlying())
	c.compareMethods(path, before, after)
	c.compareMethods(path, types.NewPointer(before), types.NewPointer(after))
	return true
}

func (c *typeComparison) compareMethods(path string, before, after types.Type) {
	for method := range types.NewMethodSet(before).Methods() {
		c.compareMember(path, method.Obj(), after)
	}
}

func (c *typeComparison) compareFields(path string, before, after *types.Struct) {
	jsonName := func(s *types.Struct, field int) string {
		name, _, _ := strings.Cut(reflect.StructTag(s.Tag(field)).Get("json"), ",")
		return name
	}
	for i := range before.NumFields() {
		field := before.Field(i)
		c.compareMember(path, field, after)
		for j := range after.NumFields() {
			if after.Field(j).Name() == field.Name() && jsonName(before, i) != jsonName(after, j) {
				c.report(path+"."+field.Name(), "JSON name changed from %q to %q", jsonName(before, i), jsonName(after, j))
			}
		}
	}
}

func (c *typeComparison) compareMember(path string, member types.Object, owner types.Type) {
	if !member.Exported() {
		return
	}
	path += "." + member.Name()
	successor, _, _ := types.LookupFieldOrMethod(owner, false, nil, member.Name())
	if successor == nil {
		c.report(path, "removed")
		return
	}
	c.compare(path, member.Type(), successor.Type())
}

func TestTypeComparisonFindsBreaks(t *testing.T) {
	t.Parallel()
	const source = `package p
		type Store struct{}
		func (*Store) Join() []*member
		func (*Store) Leave(*member)
		type member struct{ Topic string "json:\"topic\"" }
		func (*member) Leads() bool`
	compile := func(source string) *types.Package {
		files := token.NewFileSet()
		file, err := parser.ParseFile(files, "p.go", source, 0)
		require.NoError(t, err)
		p, err := (&types.Config{IgnoreFuncBodies: true}).Check(baseline.Module+"/p", files, []*ast.File{file}, nil)
		require.NoError(t, err)
		return p
	}
	for _, change := range []struct {
		from, to string
		breaks   bool
	}{
		{"member", "participant", false},
		{"{ Topic", "{ Host string; Topic", false},
		{"Leads", "IsLeader", true},
		{"Leads()", "Leads(int)", true},
		{"Topic string", "Topic []byte", true},
		{"topic", "subject", true},
		{"Leave(*member)", "Leave(*other); type other member", true},
	} {
		c := newTypeComparison()
		c.comparePackages(compile(source), compile(strings.ReplaceAll(source, change.from, change.to)))
		require.Equal(t, change.breaks, len(c.problems) > 0, "%q to %q: %v", change.from, change.to, c.problems)
	}
}
