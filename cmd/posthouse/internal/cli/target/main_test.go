package target_test

import (
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cmd/access"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cmd/cluster"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cmd/contexts"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cmd/messaging"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cmd/monitor"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cmd/subscription"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cmd/support"
)

var posthouse = clitest.Of(support.Commands, access.Commands, cluster.Commands, contexts.Commands, messaging.Commands, monitor.Commands,
	subscription.Commands)

func TestMain(m *testing.M) { clitest.Main(m) }
