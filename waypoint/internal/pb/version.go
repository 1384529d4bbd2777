package pb

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"
)

// FeatureLevel is the highest min_version that this build understands. Every node reports it in the cluster status.
//
// Protobuf decoders skip unknown fields, but a replica that skipped part of a command would diverge from the others.
// So every command and stored record has a min_version field: the lowest feature level that interprets it correctly.
// A change that older builds must not ignore raises FeatureLevel, and sets the new level as the min_version of only
// those messages that use the change. Nothing delays such messages automatically: they must not be written until
// every node reports the new level.
//
// Declare min_version as field 100, above all other fields. It is then encoded last, so a message that was truncated
// at a field boundary lacks it and is detected as malformed.
const FeatureLevel = 1

// BaseVersion is the min_version of a message that every build understands.
const BaseVersion = 1

// ErrNewer is returned for a message whose min_version exceeds FeatureLevel. The data is intact, but this node must be
// upgraded to read it.
var ErrNewer = errors.New("written by a newer version of Posthouse")

var errNoVersion = errors.New("min_version is missing")

// CheckVersion returns an error that wraps ErrNewer if minVersion exceeds FeatureLevel. Zero means that the message is
// malformed, and yields a different error.
func CheckVersion(minVersion uint32) error {
	switch {
	case minVersion == 0:
		return errNoVersion
	case minVersion > FeatureLevel:
		return fmt.Errorf("%w: needs feature level %d, this node has %d", ErrNewer, minVersion, FeatureLevel)
	}
	return nil
}

// Versioned is a message with a min_version field.
type Versioned interface {
	proto.Message
	GetMinVersion() uint32
}

// Unmarshal decodes b into m and checks its min_version. An error that does not wrap ErrNewer means that b is malformed.
func Unmarshal(b []byte, m Versioned) error {
	if err := proto.Unmarshal(b, m); err != nil {
		return err
	}
	return CheckVersion(m.GetMinVersion())
}
