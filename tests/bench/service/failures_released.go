//go:build nofailurehandling

package main

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

const noFailureHandling = "this release has no NewFailureHandling"

func (s *service) wholeSetUp() []message.HandlerMiddleware { panic(noFailureHandling) }
func (s *service) runReadme(context.Context)               { panic(noFailureHandling) }
func (s *service) healthyRate(context.Context) float64     { panic(noFailureHandling) }

func (s *service) publishRate() float64 { panic("this release cannot run the README's set-up") }
