//go:build released

package main

import "github.com/ThreeDotsLabs/watermill/message"

func (s *service) wholeSetUp() []message.HandlerMiddleware {
	panic("failure handling is not compared with earlier releases")
}
