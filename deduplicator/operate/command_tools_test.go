package operate

import (
	"reflect"
	"runtime/debug"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestVersionNamesTheLibraryAndItsClients(t *testing.T) {
	t.Parallel()
	path := strings.TrimSuffix(reflect.TypeFor[terminal]().PkgPath(), "/deduplicator/operate")
	library := debug.Module{Path: path, Version: "v1.2.3"}
	pgx := debug.Module{Path: "github.com/jackc/pgx/v5", Version: "v5.12.0", Replace: &debug.Module{Path: "../pgx"}}
	for name, c := range map[string]struct {
		build debug.BuildInfo
		want  string
	}{
		"standalone": {debug.BuildInfo{GoVersion: "go1.26.1", Main: library}, " v1.2.3\ngo 1.26.1\n"},
		"in a service": {
			debug.BuildInfo{
				GoVersion: "go1.26.1", Main: debug.Module{Path: "shop", Version: "v9.0.0"},
				Deps: []*debug.Module{&pgx, {Path: "example.com/other", Version: "v1.0.0"}, &library},
			},
			" v1.2.3\ngo 1.26.1\ngithub.com/jackc/pgx/v5 v5.12.0 => ../pgx\n",
		},
		"without build information": {debug.BuildInfo{}, " unknown\ngo unknown\n"},
	} {
		var out strings.Builder
		(&terminal{out: &out}).printVersions(&c.build)
		require.Equal(t, path+c.want, out.String(), name)
	}
}
