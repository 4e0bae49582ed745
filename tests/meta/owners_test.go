package meta_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// owners has the only package that may write each table.
var owners = map[string]string{
	"held_messages":      "internal/tables/heldstore",
	"skipped_messages":   "internal/tables/heldstore",
	"entity_lanes":       "internal/tables/heldstore",
	"output_messages":    "internal/tables/outbox",
	"scheduled_messages": "internal/tables/outbox",
}

// mayWriteAnyTable are the importer of old data, and the contract suite, which sets states up directly.
var mayWriteAnyTable = []string{"internal/tables/legacy", "deduplicator/storetest"}

func TestOnlyItsOwnerWritesATable(t *testing.T) {
	t.Parallel()
	writtenByOwner := map[string]bool{}
	for path, files := range libraryPackages(t) {
		for _, write := range tableWrites(files) {
			switch owner := owners[write.table]; {
			case path == owner:
				writtenByOwner[write.table] = true
			case !slices.Contains(mayWriteAnyTable, path):
				t.Errorf("%s: %s writes %s; move the statement to %s", path, write.declaration, write.table, owner)
			}
		}
	}
	require.Len(t, writtenByOwner, len(owners), "the owners' own writes were not recognized")
}

func TestTableWritesAreRecognized(t *testing.T) {
	t.Parallel()
	for source, writes := range map[string]bool{
		`const q = "UPDATE {held_messages} SET due_at = NULL"`:                                       true,
		`const q = "DELETE FROM {held_messages}"`:                                                    true,
		`const q = "INSERT INTO {held_messages} SELECT * FROM {trail}"`:                              true,
		`var q = d.ChangeRows("{held_messages}", "id", "")`:                                          true,
		`var q = d.DeleteOldest(db.Table("skipped_messages"))`:                                       true,
		`func f() { for _, t := range []string{"{entity_lanes}"} { exec("DELETE FROM " + t) } }`:     true,
		`func table() string { return "{held_messages}" }; func f() { exec("UPDATE " + x.table()) }`: true,
		`func table() string { return "{held_messages}" }; func f() { read("SELECT 1" + table()) }`:  false,
		`const q = "DELETE FROM {trail} WHERE NOT EXISTS (SELECT 1 FROM {held_messages})"`:           false,
	} {
		file, err := parser.ParseFile(token.NewFileSet(), "p.go", "package p; "+source, 0)
		require.NoError(t, err)
		require.Equal(t, writes, len(tableWrites([]*ast.File{file})) > 0, source)
	}
}

// libraryPackages returns the files of the library by their package's folder, without tests and their helpers.
func libraryPackages(t *testing.T) map[string][]*ast.File {
	t.Helper()
	packages := map[string][]*ast.File{}
	for _, folder := range []string{"deduplicator", "internal", "middleware", "ordering"} {
		eachSource(t, folder, func(path, text string) {
			dir := strings.TrimPrefix(filepath.Dir(path), root+"/")
			isTestHelper := strings.HasPrefix(dir, "internal/testutil") || strings.Contains(dir, "/testdata")
			if isTestHelper || strings.HasSuffix(path, "_test.go") {
				return
			}
			file, err := parser.ParseFile(token.NewFileSet(), path, text, parser.SkipObjectResolution)
			require.NoError(t, err)
			packages[dir] = append(packages[dir], file)
		})
	}
	return packages
}

var (
	anyTable = "(" + strings.Join(slices.Collect(maps.Keys(owners)), "|") + ")"

	// These match Go string literals, with their quotes.
	writeOfTable   = regexp.MustCompile(`(?:INTO|UPDATE|DELETE (?:\w+ )?FROM|TRUNCATE(?: TABLE)?) \{` + anyTable)
	tableName      = regexp.MustCompile(`^.\{?` + anyTable + `\}?.$`)
	writeOfUnknown = regexp.MustCompile(`(?:INTO|^.UPDATE|DELETE (?:\w+ )?FROM|TRUNCATE(?: TABLE)?) (?:%s|\{?.$)`)

	// writeBuilders are the methods of sqldb.Dialect that take a table and return a statement that writes it.
	writeBuilders = []string{"ChangeRows", "DeleteOldest"}
)

type tableWrite struct{ declaration, table string }

// declaration is what a function, constant or variable does with tables.
type declaration struct {
	name         string
	written      []string // tables that its SQL writes by name
	named        []string // tables whose bare name it has
	identifiers  []string
	buildsAWrite bool // It has a write whose table is an expression.
}

// tableWrites finds the writes of owned tables in a package. Where a statement's table is an expression, it assumes any
// table whose bare name is in that declaration, or in one that it uses.
func tableWrites(files []*ast.File) []tableWrite {
	declarations := declarationsOf(files)
	var writes []tableWrite
	for _, d := range declarations {
		tables := d.written
		for _, other := range declarations {
			if d.buildsAWrite && slices.Contains(d.identifiers, other.name) { // A declaration has its own name too.
				tables = append(tables, other.named...)
			}
		}
		for _, table := range tables {
			writes = append(writes, tableWrite{d.name, table})
		}
	}
	return writes
}

func declarationsOf(files []*ast.File) []declaration {
	var all []declaration
	for _, file := range files {
		ast.Inspect(file, func(node ast.Node) bool {
			switch node := node.(type) {
			case *ast.FuncDecl:
				all = append(all, inspectDeclaration(node.Name.Name, node))
			case *ast.ValueSpec:
				all = append(all, inspectDeclaration(node.Names[0].Name, node))
			default:
				return true
			}
			return false
		})
	}
	return all
}

func inspectDeclaration(name string, body ast.Node) declaration {
	d := declaration{name: name}
	for node := range ast.Preorder(body) {
		switch node := node.(type) {
		case *ast.Ident:
			d.identifiers = append(d.identifiers, node.Name)
			d.buildsAWrite = d.buildsAWrite || slices.Contains(writeBuilders, node.Name)
		case *ast.BasicLit:
			for _, match := range writeOfTable.FindAllStringSubmatch(node.Value, -1) {
				d.written = append(d.written, match[1])
			}
			for _, match := range tableName.FindAllStringSubmatch(node.Value, -1) {
				d.named = append(d.named, match[1])
			}
			d.buildsAWrite = d.buildsAWrite || writeOfUnknown.MatchString(node.Value)
		}
	}
	return d
}
