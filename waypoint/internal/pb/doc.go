// Package pb holds the protobuf messages for Raft commands, stored records and RPC between nodes.
//
// The generated files are committed. After changing a .proto file, run "go generate ./waypoint/internal/pb", which
// needs protoc (Debian: protobuf-compiler). Never reuse a field number.
package pb

//go:generate sh -c "protoc --plugin=protoc-gen-go=$(go tool -n protoc-gen-go) --go_out=paths=source_relative:. *.proto"
