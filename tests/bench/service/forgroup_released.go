//go:build noforgroup && !nofailurehandling

package main

import "github.com/watermillidempotent/watermill-idempotent/ordering/broker"

const noForGroup = "this release has no ForGroup"

func (s *service) configureForGroups(*broker.Config)                      { panic(noForGroup) }
func (s *service) forGroup(*broker.Subscriber, string) *broker.Subscriber { panic(noForGroup) }
