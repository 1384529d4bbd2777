package waypoint

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
)

func limitsView(l model.Limits) admin.Limits {
	out := admin.Limits{MaxMessages: bounded(l.MaxMessages), MaxBytes: bounded(l.MaxBytes), MaxAge: durationView(l.MaxAgeMS), MaxInFlight: bounded(l.MaxInFlight),
		MaxDeliveries: bounded(l.MaxDeliveries), AckTimeout: durationView(l.AckTimeoutMS), ExpiresAfter: durationView(l.ExpiresAfterMS)}
	if l.Overflow != model.OverflowUnset {
		out.Overflow = l.Overflow.String()
	}
	return out
}

// durationView is a limit in milliseconds as text, empty for none.
func durationView(limit uint64) string {
	if ms := bounded(limit); ms != 0 {
		return model.FormatDuration(time.Duration(ms) * time.Millisecond)
	}
	return ""
}

// bounded is a limit, 0 for none.
func bounded(n uint64) int64 {
	if n == model.Unlimited {
		return 0
	}
	return int64(n)
}

// limitsOf reads the limits of a request.
func limitsOf(l admin.Limits) (model.Limits, error) {
	var out model.Limits
	for _, f := range []struct {
		name string
		n    int64
		to   *uint64
	}{{"maxMessages", l.MaxMessages, &out.MaxMessages}, {"maxBytes", l.MaxBytes, &out.MaxBytes}, {"maxInFlight", l.MaxInFlight, &out.MaxInFlight}, {"maxDeliveries", l.MaxDeliveries, &out.MaxDeliveries}} {
		if f.n < 0 && f.n != admin.NoLimit {
			return out, admin.Errorf(admin.ErrInvalid, "limits.%s: %d is no limit; it is 1 or more", f.name, f.n)
		}
		*f.to = uint64(f.n) // NoLimit is peer.Unlimited
	}
	for _, f := range []struct {
		name, text string
		to         *uint64
	}{{"maxAge", l.MaxAge, &out.MaxAgeMS}, {"ackTimeout", l.AckTimeout, &out.AckTimeoutMS}, {"expiresAfter", l.ExpiresAfter, &out.ExpiresAfterMS}} {
		switch f.text {
		case "":
			continue
		case admin.NoLimitText:
			*f.to = model.Unlimited
			continue
		}
		d, err := model.ParseDuration(f.text)
		if err != nil {
			return out, admin.Errorf(admin.ErrInvalid, "limits.%s: %v", f.name, err)
		}
		if d < time.Millisecond {
			return out, admin.Errorf(admin.ErrInvalid, "limits.%s: %s is no limit; it is 1ms or more", f.name, f.text)
		}
		*f.to = uint64(d.Milliseconds())
	}
	if l.Overflow != "" {
		overflow, err := model.ParseOverflow(l.Overflow)
		if err != nil {
			return out, admin.Errorf(admin.ErrInvalid, "limits.overflow: %v", err)
		}
		out.Overflow = overflow
	}
	return out, nil
}
