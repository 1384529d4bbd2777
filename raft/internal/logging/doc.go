// Package logging adapts slog to hashicorp/raft, and limits how often a message is repeated.
package logging
