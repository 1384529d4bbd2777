package admin

// What a request says to take a limit away. An answer leaves it out.
const (
	NoLimit     = -1
	NoLimitText = "none"
)

// Limits bound a backlog, and what becomes of its deliveries. Zero and empty fields of a request leave what is in force.
type Limits struct {
	MaxMessages int64  `json:"maxMessages,omitempty"`
	MaxBytes    int64  `json:"maxBytes,omitempty"`
	MaxAge      string `json:"maxAge,omitempty"`
	MaxInFlight int64  `json:"maxInFlight,omitempty"`
	Overflow    string `json:"overflow,omitempty"` // drop-oldest, drop-newest, suspend, reject

	MaxDeliveries int64  `json:"maxDeliveries,omitempty"` // failed ones, after which a message is given up
	AckTimeout    string `json:"ackTimeout,omitempty"`    // for which a delivery may be unsettled before it is taken back and sent again
	ExpiresAfter  string `json:"expiresAfter,omitempty"`  // without a link, after which the subscription is removed
}
