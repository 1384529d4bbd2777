package node

import (
	"math"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// addOutlook adds what limits have cost a subscription, and what comes.
func addOutlook(s *admin.Subscription, x *rpc.CursorStats) {
	if x.Lost.Messages > 0 {
		s.LimitDrops = &admin.LimitDrops{Messages: x.Lost.Messages, Bytes: x.Lost.Bytes, Since: timeOf(x.LostSince)}
	}
	o := x.Forecast
	if o == nil {
		return
	}
	s.Forecast = &admin.Forecast{Window: seconds(o.WindowMs), In: rateView(o.In), Out: rateView(o.Out), Limit: o.Limit}
	if o.Limit != "" {
		s.Forecast.LimitIn = seconds(o.RemainingMs)
	}
}

// seconds is a time that nobody needs to know more exactly.
func seconds(ms uint64) string {
	return (time.Duration(ms) * time.Millisecond).Round(time.Second).String()
}

func rateView(r rpc.Rate) admin.Rate {
	short := func(v float64) float64 { return math.Round(v*100) / 100 }
	return admin.Rate{Messages: short(r.Messages), Bytes: short(r.Bytes)}
}
