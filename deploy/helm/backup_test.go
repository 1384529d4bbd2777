package helm

import (
	"testing"

	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
)

const withBackup = `
backup: {schedule: "0 3 * * *", claim: backups, tokenSecret: backup-token}
`

func TestBackupPodGetsOnlyItsTokenAndTheCA(t *testing.T) {
	equal(t, "CronJobs by default", len(all[*batchv1.CronJob](render(t, ``))), 0)
	pod := get[*batchv1.CronJob](t, render(t, withBackup+withZones+withExtras), "posthouse-backup").Spec.JobTemplate.Spec.Template.Spec
	secrets := map[string][]corev1.KeyToPath{}
	for _, v := range pod.Volumes {
		if v.Secret != nil {
			secrets[v.Secret.SecretName] = v.Secret.Items
		}
	}
	equal(t, "Secrets", secrets, map[string][]corev1.KeyToPath{"backup-token": nil, "posthouse-tls": {{Key: "ca.crt", Path: "ca.crt"}}})
	equal(t, "automountServiceAccountToken", *pod.AutomountServiceAccountToken, false)
}

func TestAStuckBackupEnds(t *testing.T) {
	job := get[*batchv1.CronJob](t, render(t, withBackup), "posthouse-backup").Spec.JobTemplate.Spec
	equal(t, "activeDeadlineSeconds", *job.ActiveDeadlineSeconds, int64(21600))
}

func TestMaintenanceSuspendsBackups(t *testing.T) {
	for values, want := range map[string]bool{``: false, `maintenance: {pod: posthouse-0}`: true} {
		equal(t, "suspended with "+values, *get[*batchv1.CronJob](t, render(t, withBackup+values), "posthouse-backup").Spec.Suspend, want)
	}
}
