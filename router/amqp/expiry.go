package amqp

// earliestExpiryTime is the date on which AMQP 1.0 was published, 2011-10-07, in Unix milliseconds.
const earliestExpiryTime = 1_317_945_600_000

// ExpiryTime returns the message's absolute-expiry-time (AMQP 3.2.4) in Unix milliseconds. It returns 0 if the message has no
// expiry time, or if the properties are malformed.
//
// The result is also 0 for a time before AMQP 1.0 existed, because the sender cannot have meant such a time. For example,
// OpenStack's oslo.messaging takes the value from a monotonic clock, so its messages would all expire at once. It also sends a
// correct ttl, so ignoring the value loses nothing.
func (s *Sections) ExpiryTime() int64 {
	value, err := s.Property(PropertyAbsoluteExpiryTime)
	if err != nil || value == nil {
		return 0
	}
	if at, ok := value.Timestamp(); ok && at >= earliestExpiryTime {
		return at
	}
	return 0
}
