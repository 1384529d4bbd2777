package edge_test

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// BenchmarkPublishThroughEdge measures the cost of the uplink by publishing at an edge and at its parent.
func BenchmarkPublishThroughEdge(b *testing.B) {
	for _, edge := range []bool{false, true} {
		name := "interior"
		if edge {
			name = "edge"
		}
		b.Run(name, func(b *testing.B) {
			r := Start(b, WithStore(&FakeStore{}))[0]
			if edge {
				r = StartEdge(b, "e", nil, r)
			}
			s := Sender(b, r, "a", nil)
			m := goamqp.NewMessage(make([]byte, 100))
			const window = 200
			var open [window]goamqp.SendReceipt
			ctx := Background(b)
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
