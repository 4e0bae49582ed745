package joindb

// IsLeftOut reports whether the place in a warning omits a frame.
var IsLeftOut = isLeftOut
