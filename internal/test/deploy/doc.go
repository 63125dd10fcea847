// Package deploy checks the files that are shipped for deployment, each with the tool that consumes
// it. It contains only tests. They have the build tag deploy, and run with make test-deploy, which
// installs those tools.
//
// Grafana and a container engine are not among them. The dashboard's queries run on Prometheus, and
// make test-compose starts the image.
package deploy
