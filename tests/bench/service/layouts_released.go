//go:build noforgroup

package main

import "context"

func (s *service) runLayout(context.Context) { panic("this release has no ForGroup") }
