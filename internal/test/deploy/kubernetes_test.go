//go:build deploy

package deploy

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const manifests = root + "/deploy/kubernetes"

// The cases share one API server, because it takes long to start. Each has a namespace of its own.
func TestKubernetesAcceptsTheManifestsAsRestricted(t *testing.T) {
	t.Parallel()

	kubeconfig := startAPIServer(t)

	t.Run("manifest and patch", func(t *testing.T) {
		n := newNamespace(t, kubeconfig, "plain")

		n.kubectl("apply", "--validate=strict", "--filename", manifests+"/outbox-cdc.yaml")
		n.kubectl("patch", "deployment", "outbox-cdc", "--patch-file", manifests+"/token-sidecar.yaml")

		n.expectPod(".spec.initContainers[*].name", "token")
		n.expectPod(".spec.containers[*].image", "outbox-cdc:local")
	})

	t.Run("kustomization", func(t *testing.T) {
		n := newNamespace(t, kubeconfig, "kustomized")

		n.kubectl("apply", "--validate=strict", "--kustomize", manifests)
		n.kubectl("get", "poddisruptionbudget", "outbox-cdc")

		// An update has to finish on a single node, and drill needs a writable /tmp.
		n.expectPod(".spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution", "")
		n.expectPod(".spec.affinity.podAntiAffinity.*[*].podAffinityTerm.topologyKey", "kubernetes.io/hostname")
		n.expectPod(`.spec.containers[0].volumeMounts[?(@.mountPath=="/tmp")].name`, "tmp")
	})

	t.Run("kustomization with its options", func(t *testing.T) {
		n := newNamespace(t, kubeconfig, "optional")

		n.kubectl("apply", "--filename", writeTempFile(t, "crd.yaml", podMonitorCRD))
		testenv.Eventually(t, timeout, func() error { return try(t, kubeconfig, "get", "podmonitors") })

		n.kubectl("apply", "--validate=strict", "--kustomize", enableOptions(t))

		n.expectPod(".spec.initContainers[*].name", "token")
		n.expectPod(".spec.containers[*].image", "outbox-cdc:1.2.3")
		n.expectPodMonitorToMatch()
	})
}

// podMonitorCRD stands in for the Prometheus Operator's definition, and validates no field.
const podMonitorCRD = `
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: podmonitors.monitoring.coreos.com
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: PodMonitor, plural: podmonitors}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
`

var commentedOption = regexp.MustCompile(`(?m)^#(patches:|  - )`)

// enableOptions returns a copy of the manifests with a version, and with all options uncommented.
func enableOptions(t *testing.T) (dir string) {
	t.Helper()

	dir = t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS(manifests)))

	text := readFile(t, "deploy/kubernetes/kustomization.yaml")
	text = commentedOption.ReplaceAllString(text, "$1")
	text = strings.Replace(text, "newTag: local", "newTag: 1.2.3", 1)
	must(t, os.WriteFile(filepath.Join(dir, "kustomization.yaml"), []byte(text), 0o600))

	return dir
}

const kubeconfigTemplate = `
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: "https://%s", certificate-authority: %q}}]
users: [{name: admin, user: {token: secret}}]
`

// startAPIServer runs etcd and kube-apiserver until the test ends, and returns the path of a kubeconfig.
func startAPIServer(t *testing.T) (kubeconfig string) {
	t.Helper()

	etcdURL := "http://" + freeAddress(t)
	peerURL := "http://" + freeAddress(t)

	etcd := testenv.Run(t, condaTool(t, "etcd"),
		"--data-dir", filepath.Join(t.TempDir(), "etcd"),
		"--listen-client-urls", etcdURL,
		"--advertise-client-urls", etcdURL,
		"--listen-peer-urls", peerURL,
		"--initial-advertise-peer-urls", peerURL,
		"--initial-cluster", "default="+peerURL)

	// The API server gives up if etcd takes more than 20 seconds.
	etcd.WaitLine("ready to serve client requests", timeout)

	cert, key := testenv.Certificate(t)
	certFile := writeTempFile(t, "cert.pem", string(cert))
	keyFile := writeTempFile(t, "key.pem", string(key))

	address := freeAddress(t)
	host, port, err := net.SplitHostPort(address)
	must(t, err)

	server := testenv.Run(t, condaTool(t, "kube-apiserver"),
		"--etcd-servers", etcdURL,
		"--bind-address", host,
		"--secure-port", port,
		"--tls-cert-file", certFile,
		"--tls-private-key-file", keyFile,
		"--token-auth-file", writeTempFile(t, "tokens.csv", "secret,admin,1,system:masters\n"),
		"--service-account-issuer", "https://"+address,
		"--service-account-key-file", certFile,
		"--service-account-signing-key-file", keyFile,
		"--service-cluster-ip-range", "10.0.0.0/24",
		// Without these, it needs a default route to find an address that it can advertise.
		"--advertise-address", host,
		"--endpoint-reconciler-type", "none")

	kubeconfig = writeTempFile(t, "kubeconfig", fmt.Sprintf(kubeconfigTemplate, address, certFile))

	testenv.Eventually(t, timeout, func() error {
		if server.Exited() {
			t.Fatal("kube-apiserver has exited")
		}

		return try(t, kubeconfig, "get", "--raw", "/readyz")
	})

	return kubeconfig
}

// kubectlFlags keep kubectl out of the user's home directory.
func kubectlFlags(kubeconfig string) []string {
	return []string{"--kubeconfig", kubeconfig, "--cache-dir", filepath.Dir(kubeconfig)}
}

// try runs a kubectl command that may fail while the server is not ready for it.
func try(t *testing.T, kubeconfig string, args ...string) error {
	t.Helper()

	ctx := testenv.Context(t, timeout)

	output, err := exec.CommandContext(ctx, condaTool(t, "kubectl"), append(args, kubectlFlags(kubeconfig)...)...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("kubectl %s: %w: %s", args, err, output)
	}

	return nil
}

// namespace is one in which the server warns about pods that violate the restricted profile.
type namespace struct {
	t          *testing.T
	name       string
	kubeconfig string
}

func newNamespace(t *testing.T, kubeconfig, name string) namespace {
	t.Helper()

	n := namespace{t: t, name: name, kubeconfig: kubeconfig}
	n.kubectl("create", "namespace", name)
	n.kubectl("label", "namespace", name, "pod-security.kubernetes.io/warn=restricted")

	return n
}

// kubectl returns the output of a command that has to succeed without warnings.
func (n namespace) kubectl(args ...string) string {
	n.t.Helper()

	args = slices.Concat(args, kubectlFlags(n.kubeconfig), []string{"--namespace", n.name, "--warnings-as-errors"})

	return strings.TrimSpace(succeed(n.t, condaTool(n.t, "kubectl"), args...).Stdout())
}

// expectPod checks a JSONPath within the pod template that the server has stored.
func (n namespace) expectPod(path, want string) {
	n.t.Helper()

	got := n.kubectl("get", "deployment", "outbox-cdc", "--output", `jsonpath={.spec.template`+path+`}{"\n"}`)
	if got != want {
		n.t.Errorf("%s is %q, want %q", path, got, want)
	}
}

// expectPodMonitorToMatch checks that the pods have the labels and the port that the PodMonitor names.
func (n namespace) expectPodMonitorToMatch() {
	n.t.Helper()

	var monitor struct {
		Spec struct {
			Selector struct {
				MatchLabels map[string]string `json:"matchLabels"`
			} `json:"selector"`
			JobLabel     string   `json:"jobLabel"`
			TargetLabels []string `json:"podTargetLabels"`
			Endpoints    []struct {
				Port string `json:"port"`
			} `json:"podMetricsEndpoints"`
		} `json:"spec"`
	}
	must(n.t, json.Unmarshal([]byte(n.kubectl("get", "podmonitor", "outbox-cdc", "--output", "json")), &monitor))

	for label, value := range monitor.Spec.Selector.MatchLabels {
		n.expectPod(".metadata.labels."+strings.ReplaceAll(label, ".", `\.`), value)
	}

	// The tests of the alerting rules assume these target labels.
	n.expectPod(".metadata.labels."+strings.ReplaceAll(monitor.Spec.JobLabel, ".", `\.`), "orders")
	n.expectPod(".metadata.labels.outbox", "")
	if got := monitor.Spec.TargetLabels; !slices.Equal(got, []string{"app.kubernetes.io/name"}) {
		n.t.Errorf("the target labels are %q, want only app.kubernetes.io/name", got)
	}

	n.expectPod(".spec.containers[0].ports[0].name", monitor.Spec.Endpoints[0].Port)
}
