// Command mutate checks that the tests can fail. Each mutant removes one safeguard from the product, and names the test
// and the assertion that must detect that. The test must first pass on the unchanged sources. Any other failure, such as
// a different assertion, a panic or a timeout, does not count as detection.
//
//	go run ./test/mutate             run every mutant
//	go run ./test/mutate -run lease  run the mutants whose name contains "lease"
//	go run ./test/mutate -list       list the mutants, their tests and their assertions
//
// The working tree is not modified: the changed files are passed to the go command as an overlay.
package main
