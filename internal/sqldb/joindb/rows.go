package joindb

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"io"
	"reflect"
)

// columns describes a result set.
type columns struct {
	names []string
	types []*sql.ColumnType
	rows  *sql.Rows // the source of types, which are read on demand; nil for a buffer
}

func (c *columns) column(i int) *sql.ColumnType {
	if c.types == nil && c.rows != nil {
		c.types, _ = c.rows.ColumnTypes() // Next reports the error.
	}
	if i >= len(c.types) {
		return &sql.ColumnType{}
	}
	return c.types[i]
}

func (c *columns) Columns() []string                       { return c.names }
func (c *columns) ColumnTypeDatabaseTypeName(i int) string { return c.column(i).DatabaseTypeName() }
func (c *columns) ColumnTypeLength(i int) (int64, bool)    { return c.column(i).Length() }
func (c *columns) ColumnTypeNullable(i int) (bool, bool)   { return c.column(i).Nullable() }

func (c *columns) ColumnTypeScanType(i int) reflect.Type {
	if column := c.column(i); i < len(c.types) {
		return column.ScanType()
	}
	return reflect.TypeFor[any]()
}

func (c *columns) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	return c.column(i).DecimalSize()
}

// scan reads the current row into values. It returns pointers for use with the next row.
func scan(rows *sql.Rows, values []driver.Value, pointers []any) ([]any, error) {
	pointers = pointers[:0]
	for i := range values {
		pointers = append(pointers, (*any)(&values[i]))
	}
	return pointers, rows.Scan(pointers...)
}

// stream passes on the pool's rows as they come.
type stream struct {
	columns
	pointers []any
	row      []driver.Value // the current row, which ScanColumn reads

	isClosed   bool
	closeLater []*stmt // statements that their callers have closed while the rows were open
}

func (c *conn) streamRows(rows *sql.Rows) (driver.Rows, error) {
	c.stream = &stream{}
	c.stream.start(rows)
	return c.stream, nil
}

// start begins a result set.
func (s *stream) start(rows *sql.Rows) {
	names, _ := rows.Columns() // Next reports the error.
	s.columns, s.pointers, s.row = columns{names: names, rows: rows}, make([]any, 0, len(names)), nil
}

func (s *stream) Close() error {
	err := s.rows.Close()
	s.isClosed = true
	for _, statement := range s.closeLater {
		_ = statement.Close() // The session's next statement reports any fault.
	}
	return err
}

func (s *stream) Next(values []driver.Value) (err error) {
	s.types = nil // On SQLite, the column types can differ from row to row.
	if !s.rows.Next() {
		return cmp.Or(s.rows.Err(), io.EOF)
	}
	s.pointers, err = scan(s.rows, values, s.pointers)
	return err
}

// HasNextResultSet relies on sql.Rows, which closes itself at the end of the last set.
func (s *stream) HasNextResultSet() bool {
	_, err := s.rows.Columns()
	return err == nil
}

func (s *stream) NextResultSet() error {
	if !s.rows.NextResultSet() {
		return cmp.Or(s.rows.Err(), io.EOF)
	}
	s.start(s.rows)
	return nil
}

// buffer is a result set that was read completely, so that its transaction is free for other statements.
type buffer struct {
	columns
	values [][]driver.Value
	row    []driver.Value // the current row, which ScanColumn reads
	next   *buffer
	isPgx  bool
}

func (c *conn) bufferRows(rows *sql.Rows) (driver.Rows, error) {
	defer rows.Close()
	first := &buffer{isPgx: c.isPgx}
	for set := first; ; set = set.next {
		if err := set.fill(rows); err != nil {
			return nil, err
		}
		if !rows.NextResultSet() {
			return first, rows.Err()
		}
		set.next = &buffer{isPgx: c.isPgx}
	}
}

// fill reads the current result set.
func (b *buffer) fill(rows *sql.Rows) (err error) {
	if b.types, err = rows.ColumnTypes(); err != nil {
		return err
	}
	for _, column := range b.types {
		b.names = append(b.names, column.Name())
	}
	for pointers := make([]any, 0, len(b.names)); rows.Next(); {
		row := make([]driver.Value, len(b.names))
		if pointers, err = scan(rows, row, pointers); err != nil {
			return err
		}
		b.values = append(b.values, row)
	}
	return rows.Err()
}

func (b *buffer) Close() error           { return nil }
func (b *buffer) HasNextResultSet() bool { return b.next != nil }

func (b *buffer) NextResultSet() error {
	if b.next == nil {
		return io.EOF
	}
	*b = *b.next
	return nil
}

func (b *buffer) Next(values []driver.Value) error {
	if len(b.values) == 0 {
		return io.EOF
	}
	copy(values, b.values[0])
	b.values = b.values[1:]
	return nil
}
