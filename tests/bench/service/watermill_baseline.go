//go:build baseline

package main

import "github.com/ThreeDotsLabs/watermill/message"

func (s *service) watermillSubscriber() message.Subscriber {
	panic("the baseline has no subscribers for Watermill's configs")
}
