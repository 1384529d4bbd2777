package admin_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// Pause a subscription for half an hour, and handle one that does not exist.
func ExampleClient() {
	node := fakeNode() // a real node listens on http://127.0.0.1:8672
	defer node.Close()

	client := &admin.Client{URL: node.URL, Timeout: 30 * time.Second}
	for _, name := range []string{"billing", "audit"} {
		s, err := client.Pause(context.Background(), admin.PauseRequest{Name: name, For: "30m"})
		switch {
		case errors.Is(err, admin.ErrNotFound):
			fmt.Println(name, "does not exist")
		case err != nil:
			log.Fatal(err)
		default:
			fmt.Println(s.Name, "is paused with a backlog of", s.Messages)
		}
	}
	// Output:
	// billing is paused with a backlog of 310
	// audit does not exist
}

func fakeNode() *httptest.Server {
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/v1/subscriptions/billing/pause" {
			http.Error(w, `{"condition": "amqp:not-found", "message": "subscription not found"}`, http.StatusNotFound)
			return
		}
		fmt.Fprint(w, `{"name": "billing", "messages": 310}`)
	}))
}
