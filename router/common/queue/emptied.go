package queue

// Emptied returns s with length zero, after clearing it so that its array holds no references.
func Emptied[T any](s []T) []T {
	clear(s)
	return s[:0]
}
