package sqldb

import (
	"database/sql"
	"reflect"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTransactionWithOtherPrivateFieldsIsRefused(t *testing.T) {
	t.Parallel()
	with := func(name string, fieldType reflect.Type) reflect.StructField {
		return reflect.StructField{Name: name, Type: fieldType, PkgPath: "database/sql"}
	}
	structOf := func(fields ...reflect.StructField) reflect.Type { return reflect.StructOf(fields) }
	pool, counter := reflect.TypeFor[*sql.DB](), reflect.TypeFor[atomic.Int64]()
	lock := structOf(with("state", counter))

	require.NoError(t, checkTxType(structOf(with("db", pool), with("closemu", lock))))
	for name, tx := range map[string]reflect.Type{
		"renamed pool":    structOf(with("pool", pool), with("closemu", lock)),
		"renamed lock":    structOf(with("db", pool), with("mu", lock)),
		"renamed state":   structOf(with("db", pool), with("closemu", structOf(with("readers", counter)))),
		"another lock":    structOf(with("db", pool), with("closemu", reflect.TypeFor[sync.RWMutex]())),
		"pointer to lock": structOf(with("db", pool), with("closemu", reflect.PointerTo(lock))),
	} {
		require.ErrorContains(t, checkTxType(tx), runtime.Version(), name)
	}
}
