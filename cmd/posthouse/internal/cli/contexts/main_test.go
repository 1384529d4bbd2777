package contexts

import (
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/access"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
)

var posthouse = clitest.Of(Commands, access.Commands)

func TestMain(m *testing.M) { clitest.Main(m) }
