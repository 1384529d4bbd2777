package amqp_test

import (
	"fmt"
	"log"

	"github.com/posthouse/posthouse/router/amqp"
)

func ExampleMessage() {
	sent := amqp.Message{
		Properties: &amqp.Properties{MessageID: "order-17"},
		Data:       [][]byte{[]byte("two coffees")},
	}
	payload := sent.Append(nil)

	received, err := amqp.DecodeMessage(payload)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s: %s\n", received.Properties.MessageID, received.Data[0])
	// Output: order-17: two coffees
}

// A router reads only the fields that it needs, and forwards the payload as it is.
func ExampleSections() {
	m := amqp.Message{Properties: &amqp.Properties{MessageID: "order-17"}, Value: "two coffees"}
	payload := m.Append(nil)

	var sections amqp.Sections
	if err := sections.Scan(payload); err != nil {
		log.Fatal(err)
	}
	field, _ := sections.Property(amqp.PropertyMessageID)
	id, _ := field.Text()
	fmt.Printf("message-id: %s\n", id)
	fmt.Println("has a header:", sections.Has(amqp.SectionHeader))
	// Output:
	// message-id: order-17
	// has a header: false
}
