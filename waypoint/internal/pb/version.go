package pb

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/storage"
)

// FeatureLevel is the highest version of the formats of commands and records that this build understands.
//
// Protobuf decoders skip unknown fields, but a replica that skipped part of a command would diverge from the other replicas. So
// every command and stored record has a min_version field, and a build refuses any message whose min_version exceeds
// FeatureLevel. Three levels are involved:
//
//   - The build's level is this constant.
//   - The cluster's level (raft.Roster.FeatureLevel) rises when an operator finishes an upgrade. A leader uses only the
//     operations and encodings of that level, and writes the level as the min_version of each command.
//   - A state machine's level is the highest min_version of the commands applied so far. The state machine stores this level as
//     the min_version of its header record, so an older build refuses the whole state and every snapshot. A state machine chooses
//     record formats by its own level. It cannot use the cluster's level, because replicas learn that level at different times,
//     and would write different records for the same command.
//
// "Changing a format" in CONTRIBUTING.md lists the steps to add a level.
//
// Declare min_version as field 100, above all other fields, so that min_version is encoded last. A message that was truncated at
// a field boundary then lacks min_version, and is detected as malformed.
const FeatureLevel = storage.FeatureLevel

// BaseVersion is the min_version of a message that every build understands.
const BaseVersion = storage.BaseFeatureLevel

// ErrNewer is returned for a message whose min_version exceeds FeatureLevel. The data is intact, but this node must be upgraded
// to read the message.
var ErrNewer = storage.ErrNewer

var errNoVersion = errors.New("min_version is missing")

// CheckVersion returns an error that wraps ErrNewer if minVersion exceeds FeatureLevel. If minVersion is 0, the field is missing
// and the message is malformed, so the error does not wrap ErrNewer.
func CheckVersion(minVersion uint32) error {
	switch {
	case minVersion == 0:
		return errNoVersion
	case minVersion > FeatureLevel:
		return fmt.Errorf("%w: it needs feature level %d, and this version supports up to %d", ErrNewer, minVersion, FeatureLevel)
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
