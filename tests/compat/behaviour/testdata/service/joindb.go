package main

import "github.com/watermillidempotent/watermill-idempotent/middleware"

// The test leaves this file out for releases that lack JoinDB.
func init() { joinDB = middleware.JoinDB }
