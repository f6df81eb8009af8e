# From the root of the repository: docker build -f deploy/kuberay/Dockerfile .
# The version of Ray is that of constraints.txt, and `rayVersion` in the manifests.
FROM rayproject/ray:2.61.0-py311
COPY --chown=ray pyproject.toml README.md LICENSE concoord_src/
COPY --chown=ray concoord_ray concoord_src/concoord_ray
# Add the libraries that your replicated classes import.
RUN pip install --no-cache-dir "./concoord_src[archive]"
# The programs of service.yaml and job.yaml. Put your own here.
COPY --chown=ray deploy/kuberay/visits /srv/app/visits
ENV PYTHONPATH=/srv/app
