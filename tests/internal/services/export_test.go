package services

func (in *Instance) AwaitPorts() (taken int) { return in.awaitPorts() }
