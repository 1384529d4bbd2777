package router

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

// BenchmarkPublishThroughEdge measures the cost of the uplink by publishing at an edge and at its parent.
func BenchmarkPublishThroughEdge(b *testing.B) {
	for _, edge := range []bool{false, true} {
		name := "interior"
		if edge {
			name = "edge"
		}
		b.Run(name, func(b *testing.B) {
			r := start(b, withStore(&fakeStore{}))[0]
			if edge {
				r = startEdge(b, "e", nil, r)
			}
			s := sender(b, r, "a", nil)
			m := goamqp.NewMessage(make([]byte, 100))
			const window = 200
			var open [window]goamqp.SendReceipt
			ctx := background(b)
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				if i >= window {
					if _, err := open[i%window].Wait(ctx); err != nil {
						b.Fatal(err)
					}
				}
				receipt, err := s.SendWithReceipt(ctx, m, nil)
				if err != nil {
					b.Fatal(err)
				}
				open[i%window] = receipt
			}
		})
	}
}
