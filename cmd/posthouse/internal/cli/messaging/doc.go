// Package messaging implements pub, sub and bench, the commands that connect over AMQP. Package waypoint/client handles their
// failovers.
//
// # Terms
//
//   - connector: the part of each command that opens connections. It is not the glossary's entry in a router's configuration.
//   - hint: a warning about a likely mistake that AMQP does not report, such as a misspelled address. Hints come from the admin
//     API, and are omitted if that API cannot be used.
//   - window: the most messages that pub may have sent without having their outcomes (--window, pipeline.window). In
//     pub_producer.go, the window is instead the address's deduplication window. Neither is the glossary's window of a consumer.
//   - import: a run of pub --import, which publishes the output of `posthouse subscription export` in order.
//   - destination: the address of an import, with the counters that its backlogs had before the import. Afterwards, checkStored
//     uses these counters to verify that the messages were stored.
//   - snippet: the source of a consumer program, which sub --print writes instead of receiving messages.
package messaging
