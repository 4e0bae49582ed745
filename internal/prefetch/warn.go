package prefetch

// Warn passes a warning to the function of [Reader.OnWarning], without logging it. A nil Reader ignores it.
func (r *Reader) Warn(text string) {
	if r == nil {
		return
	}
	if warn := r.warn.Load(); warn != nil {
		(*warn)(text)
	}
}
