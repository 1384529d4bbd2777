package monitor

import (
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/messaging"
)

var posthouse = clitest.Of(Commands, messaging.Commands)

func TestMain(m *testing.M) { clitest.Main(m) }
