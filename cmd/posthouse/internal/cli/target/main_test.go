package target_test

import (
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/access"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/cluster"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/contexts"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/messaging"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/monitor"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/subscription"
)

var posthouse = clitest.Of(access.Commands, cluster.Commands, contexts.Commands, messaging.Commands, monitor.Commands,
	subscription.Commands)

func TestMain(m *testing.M) { clitest.Main(m) }
