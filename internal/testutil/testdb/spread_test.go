package testdb_test

import (
	"slices"
	"strconv"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// setShortForm imitates the short form with all servers. No test of this file connects to one.
func setShortForm(t *testing.T) {
	for _, variable := range []string{"TEST_LONG", need.OnlyVariable, testdb.MatrixVariable} {
		t.Setenv(variable, "")
	}
	t.Setenv(testdb.PostgresVariable, "unused")
	t.Setenv(testdb.MariaDBVariable, "unused")
}

func TestShortFormGivesEachRowOneDriverAndUsesAll(t *testing.T) {
	setShortForm(t)
	var got []testdb.Driver
	for row := range 2 * len(testdb.Servers) {
		got = append(got, testdb.InTurn(row, testdb.Servers)...)
	}
	if want := slices.Repeat(testdb.Servers, 2); !slices.Equal(got, want) {
		t.Errorf("the rows got %v, want %v", got, want)
	}
}

func TestShortFormGivesEachNameOneDriverAndUsesAll(t *testing.T) {
	setShortForm(t)
	used := map[testdb.Driver]bool{}
	for i := range 20 {
		t.Run(strconv.Itoa(i), func(t *testing.T) {
			got := testdb.OneOf(t, testdb.Servers)
			if again := testdb.OneOf(t, testdb.Servers); len(got) != 1 || !slices.Equal(got, again) {
				t.Fatalf("got %v and then %v, want the same single driver", got, again)
			}
			used[got[0]] = true
		})
	}
	if len(used) != len(testdb.Servers) {
		t.Errorf("the tests used only %v", used)
	}
}

func TestRowGetsEveryDriverInTheLongFormOrWithoutSomeServer(t *testing.T) {
	for variable, value := range map[string]string{
		"TEST_LONG": "1", need.OnlyVariable: "mariadb", testdb.PostgresVariable: "", testdb.MariaDBVariable: "",
	} {
		t.Run(variable, func(t *testing.T) {
			setShortForm(t)
			t.Setenv(variable, value)
			if got := testdb.InTurn(1, testdb.Servers); !slices.Equal(got, testdb.Servers) {
				t.Errorf("got %v, want %v", got, testdb.Servers)
			}
		})
	}
}
