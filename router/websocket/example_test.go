package websocket_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"

	coder "github.com/coder/websocket"

	"github.com/posthouse/posthouse/router/websocket"
)

// Accept a WebSocket from a web page, and read from it as from a TCP connection.
func ExampleListener() {
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	listener := websocket.New(tcp.Addr(), websocket.Origins{"https://app.example.com"})
	defer listener.Close()
	server := &http.Server{Handler: listener}
	defer server.Close()
	go server.Serve(tcp)

	go connectFromPage("ws://"+listener.Addr().String(), "https://app.example.com")

	conn, err := listener.Accept()
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	// A real server passes conn to package endpoint. This one only reads the protocol header (AMQP 2.2).
	header := make([]byte, 8)
	if _, err := io.ReadFull(conn, header); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s %d.%d.%d\n", header[:4], header[5], header[6], header[7])
	// Output: AMQP 1.0.0
}

// connectFromPage does what an AMQP client in a browser does first: it sends the protocol header in a binary message.
func connectFromPage(url, origin string) {
	ctx := context.Background()
	ws, _, err := coder.Dial(ctx, url, &coder.DialOptions{
		Subprotocols: []string{websocket.Subprotocol},
		HTTPHeader:   http.Header{"Origin": {origin}},
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := ws.Write(ctx, coder.MessageBinary, []byte("AMQP\x00\x01\x00\x00")); err != nil {
		log.Fatal(err)
	}
	ws.CloseRead(ctx) // answers the server's close frame
}
