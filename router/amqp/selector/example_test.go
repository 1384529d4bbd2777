package selector_test

import (
	"fmt"
	"log"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
)

func Example() {
	large, err := selector.Parse("region = 'eu' AND size > 100")
	if err != nil {
		log.Fatal(err)
	}
	for _, size := range []int64{50, 500} {
		m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "region", Value: "eu"}, {Key: "size", Value: size}}}
		var sections amqp.Sections
		if err := sections.Scan(m.Append(nil)); err != nil {
			log.Fatal(err)
		}
		fmt.Println(size, large.Match(&sections))
	}
	// Output:
	// 50 false
	// 500 true
}
