package main

import (
	"os"
	"testing"
)

func TestMain(m *testing.M) {
	beWorker()
	if os.Getenv(mainVariable) != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

// With the middlewares nothing is wrong. Without them, each order whose trouble does harm has it: which
// ones these are depends on their numbers alone. The worker's death can add to it.
func TestDemonstration(t *testing.T) {
	t.Parallel()
	plain, protected, err := demonstrate(t.Context(), shop{})
	if err != nil {
		t.Fatal(err)
	}
	if protected != (damage{}) {
		t.Errorf("with the middlewares: %+v, want no damage", protected)
	}
	had := map[trouble]int{}
	for order := 1; order <= orders; order++ {
		had[troubleOf(order)]++
	}
	least := damage{
		doubled: had[comesTwice] + had[answerLost],
		setBack: had[comesTwice] + had[comesLate],
		missing: had[publishFails] + had[answerLost],
	}
	if least.doubled == 0 || least.setBack == 0 || least.missing == 0 {
		t.Fatalf("the orders had %v", had)
	}
	if plain.lost != 0 || plain.doubled < least.doubled || plain.setBack < least.setBack || plain.missing < least.missing {
		t.Errorf("without the middlewares: %+v, want at least %+v", plain, least)
	}
}
