//go:build external

package interop

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The guide's pip command must work with Debian's own Python, and must not need the network.
func TestOpenStackGuideInstallsTheDriverOnDebian13(t *testing.T) {
	testenv.SoakOnly(t)
	guide, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/docs/guides/openstack.md"))
	if err != nil {
		t.Fatal(err)
	}
	install := regexp.MustCompile(`(?m)^pip install .*$`).Find(guide)
	if install == nil {
		t.Fatal("the guide has no line that begins with `pip install`")
	}
	dir := t.TempDir() // pip writes to the source directory
	if err := os.CopyFS(filepath.Join(dir, "deploy/openstack"), os.DirFS(filepath.Join(testenv.Root(), "deploy/openstack"))); err != nil {
		t.Fatal(err)
	}

	// The mount ends with the script, so the driver does not stay installed.
	script := "mount -t tmpfs tmpfs /usr/local\n" + string(install) + `
		python3 -c 'import oslo_config.cfg as cfg, oslo_messaging as om; om.get_rpc_transport(cfg.CONF, "posthouse://127.0.0.1/")'`
	command := testenv.InDebian13("sh", "-ec", script)
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "XDG_CACHE_HOME="+dir, "PIP_NO_INDEX=1")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%s: %v\n%s", install, err, out)
	}
}
