package cluster

import (
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/contexts"
)

var posthouse = clitest.Of(Commands, contexts.Commands)

func TestMain(m *testing.M) { clitest.Main(m) }
