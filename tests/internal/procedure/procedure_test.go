package procedure

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestManualHasEachStepAndNoneCanBeRemovedOrMoved(t *testing.T) {
	for _, p := range all {
		t.Run(p.heading, func(t *testing.T) {
			steps := p.Steps(t)
			for from, step := range steps {
				others := slices.Delete(slices.Clone(steps), from, from+1)
				assert.Error(t, p.check(others), "step %d can be removed", from+1)
				for to := range steps {
					if to == from {
						continue
					}
					moved := slices.Insert(slices.Clone(others), to, step)
					assert.Error(t, p.check(moved), "step %d can become step %d", from+1, to+1)
					swapped := slices.Clone(steps)
					swapped[from], swapped[to] = swapped[to], swapped[from]
					assert.Error(t, p.check(swapped), "steps %d and %d can change places", from+1, to+1)
				}
			}
		})
	}
}

func TestOnlyCodeAndLinksIdentifyAStep(t *testing.T) {
	p := Procedure{marks: []string{"held retry", catchUp}}
	assert.NoError(t, p.check([]string{"1. Run `held\n   retry`.", "2. [Wait](#catching-up)."}))
	assert.NoError(t, p.check([]string{"1. Try again:\n\n   ```sh\n   held retry\n   ```", "2. [Catch up](#catching-up)."}))
	assert.Error(t, p.check([]string{"1. Await the held retry.", "2. [Wait](#catching-up)."}))
}
