package amqpshard_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

func TestConfigIsRefused(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		change func(*amqpshard.Config)
		want   []string
	}{
		"no URL":               {func(c *amqpshard.Config) { c.URLs = nil }, []string{"URLs is empty"}},
		"wrong scheme":         {func(c *amqpshard.Config) { c.URLs[1] = "http://u:secret@h" }, []string{"URLs[1] is no amqp://"}},
		"password not encoded": {func(c *amqpshard.Config) { c.URLs[0] = "amqp://u:secret%zz@h" }, []string{"URLs[0]", "percent-encoded"}},
		"no group":             {func(c *amqpshard.Config) { c.Group = "" }, []string{`Group is ""`}},
		"dot in group":         {func(c *amqpshard.Config) { c.Group = "a.b" }, []string{`Group is "a.b"`}},
		"too many shards":      {func(c *amqpshard.Config) { c.Shards = 512 }, []string{"Shards is 512", "1 to 256"}},
		"odd shards":           {func(c *amqpshard.Config) { c.Shards = 12 }, []string{"Shards is 12", "power of two"}},
		"prefetch":             {func(c *amqpshard.Config) { c.Prefetch = 2001 }, []string{"Prefetch is 2001", "1 to 2000"}},
		"management":           {func(c *amqpshard.Config) { c.ManagementURL = "u:secret@h" }, []string{"ManagementURL"}},
		"timeouts": {
			func(c *amqpshard.Config) { c.Shards, c.PublishTimeout, c.CloseTimeout = -1, -1, -1 },
			[]string{"Shards is -1", "PublishTimeout is -1ns", "CloseTimeout is -1ns"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := amqpshard.Config{URLs: []string{"amqp://user:secret@localhost:1", "amqp://localhost"}, Group: "stock"}
			test.change(&config)
			_, err := amqpshard.NewSubscriber(config, nil)
			if !errors.Is(err, ordering.ErrInvalidOption) {
				t.Fatalf("NewSubscriber returned %v", err)
			}
			for _, want := range test.want {
				if !strings.Contains(err.Error(), want) {
					t.Errorf("%q does not say %q", err, want)
				}
			}
			if strings.Contains(err.Error(), "secret") {
				t.Errorf("%q shows the password", err)
			}
		})
	}
}
