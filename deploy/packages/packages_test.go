//go:build external && linux

// Package packages builds a release and checks its files. It installs the deb and rpm packages, and runs the service under
// systemd. It needs root, Docker, the build tag "external", and what step_packages and step_release in .ci/run install.
package packages

import (
	"debug/elf"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

const ready = "posthouse health --ready --metrics 127.0.0.1:9672"

var architectures = map[string]struct {
	rpm string
	elf elf.Machine
}{"amd64": {"x86_64", elf.EM_X86_64}, "arm64": {"aarch64", elf.EM_AARCH64}}

func TestPackages(t *testing.T) {
	s := buildSnapshot(t, "packages")
	dist := s.dir
	deb := s.deb(runtime.GOARCH)
	rpm := s.rpm(runtime.GOARCH)

	t.Run("contents", func(t *testing.T) { testContents(t, s) })
	t.Run("lintian", func(t *testing.T) { run(t, "lintian", "--allow-root", "--fail-on", "error", filepath.Join(dist, deb)) })
	t.Run("unit and documentation", func(t *testing.T) {
		m := boot(t, dist)
		m.run("dpkg --install " + deb)
		m.run("systemd-analyze verify /usr/lib/systemd/system/posthouse.service", "^$")
		m.run("systemd-analyze security --offline=true --threshold=15 /usr/lib/systemd/system/posthouse.service") // 1.5 of 10
		m.run("posthouse version", "^posthouse v"+s.version+" ")
		m.run("man posthouse-serve", "posthouse-serve - Run a node", "--amqp.listen")
		m.run(`set +e; . /usr/share/bash-completion/bash_completion; _completion_loader posthouse
			COMP_WORDS=(posthouse hea) COMP_CWORD=1 COMP_LINE='posthouse hea' COMP_POINT=13
			$(complete -p posthouse | sed 's/.*-F \([^ ]*\).*/\1/') 2> /dev/null; echo "${COMPREPLY[@]}"`, "^health$")
	})
	t.Run("restart policy", func(t *testing.T) {
		m := boot(t, dist)
		m.run("dpkg --install " + deb + "; systemctl start posthouse; systemctl kill --signal KILL posthouse")
		m.await("systemctl show --property NRestarts posthouse | grep =1 && systemctl is-active posthouse")
		m.run(`systemctl stop posthouse
			for file in $(find /var/lib/posthouse -name 'MANIFEST-*'); do echo corrupt > "$file"; done
			systemctl start posthouse || systemctl show --property ExecMainStatus,SubState posthouse`,
			"ExecMainStatus=4", "SubState=failed") // not auto-restart
		m.run(`echo 'memroy: 1GiB' >> /etc/posthouse/posthouse.yaml
			systemctl start posthouse || systemctl show --property ExecMainStatus,SubState posthouse`,
			"ExecMainStatus=78", "SubState=failed")
	})
	t.Run("cluster init", func(t *testing.T) {
		m := boot(t, dist)
		m.run("dpkg --install " + deb + `
			ip address add 10.0.0.1/32 dev lo
			cd /tmp; posthouse cluster init --nodes a=10.0.0.1; cd posthouse-cluster
			echo 'log.audit-file: /var/log/posthouse/audit.log' >> a/posthouse.yaml
			install -g posthouse -m 0640 a/* /etc/posthouse/
			systemctl enable --now posthouse`)
		m.run("runuser --user nobody cat /etc/posthouse/node.key || true", "Permission denied")
		m.await(ready)
		m.run("posthouse subscription create billing orders --owner admin; posthouse pub orders 'order 4711'") // with TLS and a login
		m.await("grep billing /var/log/posthouse/audit.log")
		m.run("systemctl reload posthouse")
		m.await("journalctl --unit posthouse | grep 'reloaded certificates'")
	})
	t.Run("deb", func(t *testing.T) {
		testLifecycle(boot(t, dist), "dpkg --install "+deb, "dpkg --install "+deb, "dpkg --purge posthouse")
	})
	t.Run("rpm without sysusers", func(t *testing.T) {
		m := boot(t, dist)
		m.run(`rm "$(command -v systemd-sysusers)"`)
		// Debian's rpm database is empty, so it satisfies no dependency.
		testLifecycle(m, "rpm --install --nodeps "+rpm, "rpm --upgrade --nodeps --replacepkgs "+rpm, "rpm --erase posthouse")
	})
}

func testContents(t *testing.T, s snapshot) {
	for arch, want := range architectures {
		deb := filepath.Join(s.dir, s.deb(arch))
		rpm := filepath.Join(s.dir, s.rpm(arch))
		dir := t.TempDir()
		// With a ~, a snapshot sorts before the release that it leads to.
		checkContains(t, run(t, "dpkg-deb", "--field", deb), "Version: "+strings.Replace(s.version, "-", "~", 1), "Depends: passwd, procps")
		if got := run(t, "dpkg-deb", "--field", deb, "Architecture"); got != arch {
			t.Errorf("%s: architecture %s", deb, got)
		}
		if got := run(t, "rpm", "--query", "--queryformat", "%{ARCH}", "--package", rpm); got != want.rpm {
			t.Errorf("%s: architecture %s", rpm, got)
		}
		run(t, "dpkg-deb", "--extract", deb, dir)
		checkBinary(t, filepath.Join(dir, "usr/bin/posthouse"), "linux", arch, filepath.Join(dir, "usr/share/doc/posthouse"))
		binary, err := elf.Open(filepath.Join(dir, "usr/bin/posthouse"))
		if err != nil {
			t.Fatal(err)
		}
		defer binary.Close()
		if binary.Machine != want.elf || binary.Section(".interp") != nil {
			t.Errorf("%s: the binary is for %s, or is not static", deb, binary.Machine)
		}

		files := run(t, "rpm", "--query", "--queryformat", `[%{FILEMODES:perms} %{FILENAMES} %{FILEFLAGS:fflags} %{FILEDIGESTS}\n]`,
			"--package", rpm)
		digest, _, _ := strings.Cut(run(t, "sha256sum", filepath.Join(dir, "usr/bin/posthouse")), " ")
		for _, file := range []string{
			"-rwxr-xr-x /usr/bin/posthouse  " + digest,
			"-rw-r--r-- /etc/posthouse/posthouse.yaml cn", // configuration, not replaced
			"-rw-r--r-- /usr/lib/systemd/system/posthouse.service",
			"-rw-r--r-- /usr/lib/sysusers.d/posthouse.conf",
			"-rw-r--r-- /usr/share/man/man1/posthouse-subscription-show.1.gz",
			"-rw-r--r-- /usr/share/bash-completion/completions/posthouse",
			"-rw-r--r-- /usr/share/fish/vendor_completions.d/posthouse.fish",
			"-rw-r--r-- /usr/share/zsh/site-functions/_posthouse",
			"-rw-r--r-- /usr/share/posthouse/prometheus/alerts.yaml",
			"-rw-r--r-- /usr/share/posthouse/grafana/cluster.json",
			"-rw-r--r-- /usr/share/licenses/posthouse/LICENSE",
			"-rw-r--r-- /usr/share/licenses/posthouse/THIRD_PARTY_LICENSES",
		} {
			if !strings.Contains(files, file) {
				t.Errorf("%s lacks %q:\n%s", rpm, file, files)
			}
		}
	}
}

// testLifecycle installs, uses, upgrades and removes a package with the given commands.
func testLifecycle(m *machine, install, upgrade, remove string) {
	const mainPID = "systemctl show --value --property MainPID posthouse"
	m.run(install, "To start Posthouse")
	m.run(mainPID, "^0$")
	m.run("systemctl enable --now posthouse") // waits for READY=1
	m.run("posthouse health --metrics 127.0.0.1:9672")
	pid := m.run(mainPID)
	m.run("stat -c %U /proc/"+pid+"; cat /proc/"+pid+"/status", `^posthouse\n`, `Seccomp:\s+2`, `CapBnd:\s+0+\n`)
	m.run("stat -c '%U %a' /var/lib/posthouse", "^posthouse 700$")
	m.await(ready)
	m.run("posthouse subscription create billing orders; posthouse pub orders 'order 4711'")

	m.run("echo '# edited' >> /etc/posthouse/posthouse.yaml")
	m.run(upgrade, "still runs the previous version")
	m.run(mainPID, "^"+pid+"$")
	m.run("systemctl is-enabled posthouse; tail -n 1 /etc/posthouse/posthouse.yaml", "# edited")
	m.run("systemctl restart posthouse")
	m.await("journalctl --unit posthouse | grep 'node has stopped'")

	m.run(remove, "/var/lib/posthouse were not deleted")
	m.run(mainPID, "^0$")
	m.run("ls /etc/systemd/system/*/posthouse.service /usr/bin/posthouse 2> /dev/null || true", "^$")

	m.run(install + "; systemctl start posthouse")
	m.await(ready)
	m.run("posthouse sub orders --durable billing --count 1", "order 4711")
}
