# Offers an image to container tasks, since there is no registry, and enables the chart's optional objects.
# The test cluster accepts those, but has no controller that would act on them.
agents:
  config: |
    [policy]
    image_dir = "/srv/images"
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  volumes: [{ name: images, hostPath: { path: /var/lib/images } }]
  volumeMounts: [{ name: images, mountPath: /srv/images, readOnly: true }]
ingress:
  ui: { host: berth.example.org }
  api: { host: api.berth.example.org }
networkPolicy: { enabled: true }
