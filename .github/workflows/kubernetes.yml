# Runs the Kubernetes guide on kind. This workflow has not run yet; once it has, update "How the chart is tested" in the guide.
name: kubernetes

on:
  pull_request:
    paths: [deploy/helm/**, deploy/image/**, deploy/docs/guides/kubernetes.md, cmd/posthouse/preflight.go, .github/workflows/kubernetes.yml]
  schedule:
    - cron: "47 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  guide:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - {helm: v3.19.0, node: "kindest/node:v1.31.0"}
          - {helm: v4.3.2, node: ""} # the default of kind
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
      - uses: azure/setup-helm@v5
        with:
          version: ${{ matrix.helm }}
      - run: make image IMAGE=posthouse:test
      - name: Describe the cluster
        run: |
          cat > kind.yaml <<EOF
          kind: Cluster
          apiVersion: kind.x-k8s.io/v1alpha4
          nodes: [{role: control-plane}, {role: worker}, {role: worker}, {role: worker}]
          EOF
      - uses: helm/kind-action@v1
        with:
          cluster_name: kind
          config: kind.yaml
          node_image: ${{ matrix.node }}
      - run: kind load docker-image posthouse:test
      - name: Let claims grow, although the volumes of kind have no size
        run: |
          kubectl patch storageclass standard -p '{"allowVolumeExpansion": true}'
      - run: KUBECONFIG=$HOME/.kube/config deploy/helm/test-guide posthouse:test
      - if: failure()
        run: kind export logs kind-logs
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: kind-logs-${{ matrix.helm }}
          path: kind-logs
