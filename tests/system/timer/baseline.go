//go:build unix && baseline

package main

import "context"

const schedules = false

func (*service) cancelOne(context.Context) error { return nil }
