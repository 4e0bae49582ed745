package usercode_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// withoutRow has patterns for the names of [publicAPI] that need no row, each with its reason.
var withoutRow = map[string]string{
	`handlertest\..*|operate\..*`:                                 "only tests or operators call it",
	`broker\.(\w+Options\.\w+|\w+\.selects)`:                      "only a repair of the poison queue calls it",
	`broker\.Config\.(RabbitMQ|Kafka|Watermill\w+)`:               "it is called at the start",
	`middleware\.(Observe\.observer|FailureObserver\.Watch)`:      "it is called at the start",
	`deduplicator\.Transaction\.Commit`:                           "it only marks a transaction, and is never called",
	`write\.Tx\.QueryRowContext`:                                  "it is called like ExecContext, on the handler's goroutine",
	`.*\.logger`:                                                  "Watermill's Router does not survive a logger's panic either",
	`redisstore\..*`:                                              "it has no transaction, and makes none of these promises",
	`(amqp|kafka)shard\.(Config\.Key|NewWatermillPublisher\.key)`: "envelope.StampKey calls it, as for the rows of broker.Config.Key",

	`middleware\.NewFailureHandling\.subscriber`:           "it is called at the start",
	`middleware\.PanicError\.Value`:                        "the library fills it in",
	`middleware\.RunOnce\.work`:                            "it runs outside a Router, where its caller gets the error or the panic",
	`ledger\.Resolve\.result`:                              "only operators call it",
	`pgxstore\.(Exec|Query)\.args`:                         "they are encoded like those of QueryRow",
	`write\.(Upsert\w*\.row|Transition\.\w+)`:              "they are encoded like the row of Insert",
	`telemetry\.\w+\.(meters|tracers)`:                     "an Observer calls them, or a scrape",
	`pgxstore\.(Open|OpenDB|JoinPool)\.(pool|config|opts)`: "the pool calls its hooks; Limits says what their panics do",
	`kafkashard\.Config\.Options`:                          "franz-go calls its hooks",
	`(amqp|kafka)shard\.\w+\.config`:                       "a marshaler fails like its publisher; Limits says what one that cannot read does",
}

func TestSweepCoversThePublicAPI(t *testing.T) {
	api, covered := publicAPI(t), map[string]bool{}
	for _, r := range rows {
		name, _, _ := strings.Cut(r.name, " (")
		covered[name] = true
	}
	for pattern := range withoutRow {
		matches := regexp.MustCompile("^(" + pattern + ")$").MatchString
		require.True(t, slices.ContainsFunc(api, matches), "the API has nothing that matches %s", pattern)
		api = slices.DeleteFunc(api, matches)
	}
	require.Empty(t, slices.DeleteFunc(api, func(name string) bool { return covered[name] }),
		"add a row for each, or say in withoutRow why it needs none")
}

// codeType matches the types through which a user passes code, other than interfaces of the library itself: functions,
// other packages' interfaces, values whose methods are called, and configs and pools that have marshalers or hooks.
var codeType = regexp.MustCompile(`^(\.\.\.|\*|\[\])?(func\(.*|(\w+\.)?\w+Func` +
	`|(\w+\.)?(HandlerMiddleware|Publisher|Subscriber|RoundTripper|LoggerAdapter|CopyFromSource|\w*[mM]arshaler|\w+Provider)` +
	`|any|Row|pgx\.Batch` +
	`|stock\.Config|kafka\.\w+Config|kgo\.Opt|pgx\.ConnConfig|pgxpool\.Pool|stdlib\.OptionOpenDB)$`)

// publicAPI lists where the library accepts code: as "package.Function.parameter", "package.Struct.Field" or
// "package.Interface.Method".
func publicAPI(t *testing.T) (names []string) {
	for _, root := range []string{"middleware", "deduplicator", "ordering"} {
		require.NoError(t, filepath.WalkDir(filepath.Join("../../..", root), func(path string, entry fs.DirEntry, err error) error {
			switch {
			case err != nil:
				return err
			case entry.Name() == "internal", entry.Name() == "testdata":
				return filepath.SkipDir
			case !strings.HasSuffix(path, ".go"), strings.HasSuffix(path, "_test.go"):
				return nil
			}
			file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
			if err == nil {
				names = append(names, acceptedCode(file)...)
			}
			return err
		}))
	}
	return names
}

func acceptedCode(file *ast.File) (names []string) {
	add := func(owner string, fields *ast.FieldList, areParameters bool) {
		for _, field := range fields.List {
			for _, name := range field.Names {
				isPublic := areParameters && name.Name != "_" || name.IsExported()
				if isPublic && codeType.MatchString(types.ExprString(field.Type)) {
					names = append(names, file.Name.Name+"."+owner+"."+name.Name)
				}
			}
		}
	}
	ast.Inspect(file, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.FuncDecl:
			if node.Name.IsExported() && (node.Recv == nil || isExportedType(node.Recv.List[0].Type)) {
				add(node.Name.Name, node.Type.Params, true)
			}
			return false
		case *ast.TypeSpec:
			if fields := membersOf(node.Type); fields != nil && node.Name.IsExported() {
				add(node.Name.Name, fields, false)
			}
		}
		return true
	})
	return names
}

func isExportedType(receiver ast.Expr) bool {
	return ast.IsExported(strings.TrimPrefix(types.ExprString(receiver), "*"))
}

// membersOf returns the fields of a struct or the methods of an interface, and nil for any other type.
func membersOf(definition ast.Expr) *ast.FieldList {
	switch definition := definition.(type) {
	case *ast.StructType:
		return definition.Fields
	case *ast.InterfaceType:
		return definition.Methods
	}
	return nil
}
