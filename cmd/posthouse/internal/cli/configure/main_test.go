package configure

import (
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
)

var posthouse = clitest.Of(Commands)

func TestMain(m *testing.M) { clitest.Main(m) }
