package core

import "time"

func init() { silence = 10 * time.Second }
