package sqlshard_test

import (
	"fmt"
	"log"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

func ExampleSchema() {
	migration, err := sqlshard.Schema(sqlshard.PostgreSQL)
	if err != nil {
		log.Fatal(err)
	}
	for line := range strings.Lines(migration) {
		if strings.HasPrefix(line, "CREATE") {
			fmt.Print(line)
		}
	}
	// Output:
	// CREATE TABLE IF NOT EXISTS sqlshard_shards (
	// CREATE TABLE IF NOT EXISTS sqlshard_messages (
	// CREATE TABLE IF NOT EXISTS sqlshard_groups (
}
