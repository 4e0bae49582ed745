//go:build baseline

package main

import "github.com/ThreeDotsLabs/watermill/message"

func (s *service) withDeduplication() message.NoPublishHandlerFunc {
	panic("the baseline has no plain middlewares")
}
