package queue

// Emptied clears s, so that the backing array holds no references, and returns s with length zero.
func Emptied[T any](s []T) []T {
	clear(s)
	return s[:0]
}
