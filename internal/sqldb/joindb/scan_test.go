package joindb_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestHandleScansIntoTheTypesOfPgx(t *testing.T) {
	t.Parallel()
	pool := testdb.Open(t, testdb.PGX)
	handle := open(t, pool)
	const query = `SELECT ARRAY[1, 2], 'word', '{"Price": 3}'::jsonb, NULL::int[]`
	var (
		numbers, none []int32
		word          string
		product       struct{ Price int }
	)
	require.NoError(t, handle.QueryRow(query).Scan(&numbers, &word, &product, &none))
	assert.Equal(t, []int32{1, 2}, numbers)
	assert.Equal(t, "word", word)
	assert.Equal(t, 3, product.Price)
	assert.Nil(t, none)

	want := pool.QueryRow("SELECT true").Scan(&numbers)
	require.Error(t, want)
	assert.EqualError(t, handle.QueryRow("SELECT true").Scan(&numbers), want.Error())
}
