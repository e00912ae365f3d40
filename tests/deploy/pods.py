"""Works out what a kubelet would give to the container of a rendered workload."""

from pathlib import PurePosixPath

from tests.deploy.manifests import only


class Pod:
    """The first pod of the only StatefulSet. `secrets` has the keys of each Secret, by its name.

    As in a cluster, a reference to a missing Secret, ConfigMap or key is an error.
    """

    def __init__(self, manifests, secrets):
        workload = only(manifests, "StatefulSet")
        self.name = f"{workload['metadata']['name']}-0"
        self.spec = workload["spec"]["template"]["spec"]
        (self.container,) = self.spec["containers"]
        self._secrets = secrets
        self._config_maps = {
            manifest["metadata"]["name"]: manifest["data"] or {}
            for manifest in manifests
            if manifest["kind"] == "ConfigMap"
        }

    def environment(self):
        variables = {}
        for source in self.container["envFrom"]:
            variables |= self._config_maps[source["configMapRef"]["name"]]
        return variables | {entry["name"]: self._value(entry) for entry in self.container["env"]}

    def write_files(self, root):
        """Write the mounted files below `root`, and return the paths of their mounts."""
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        mounts = [mount for mount in self.container["volumeMounts"] if mount["name"] in volumes]
        for mount in mounts:
            files, mode = self._content(volumes[mount["name"]])
            if "subPath" in mount:
                files = {"": files[mount["subPath"]]}
            for name, text in files.items():
                path = root / PurePosixPath(mount["mountPath"], name).relative_to("/")
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(text.encode())
                path.chmod(mode)
        return [mount["mountPath"] for mount in mounts]

    def environment_below(self, root):
        """Write the mounted files below `root`, and return variables that name those files."""
        mounts = tuple(self.write_files(root))
        return {
            name: f"{root}{value}" if value.startswith(mounts) else value
            for name, value in self.environment().items()
        }

    def container_options(self, root, *, claimed_volume):
        """Write the mounted files below `root`, and return the options of `docker run`."""
        user, own = self.spec["securityContext"], self.container["securityContext"]
        mounts = self.write_files(root)
        mounted = [mount["mountPath"] for mount in self.container["volumeMounts"]]
        (state,) = set(mounted) - set(mounts)
        return [
            f"--user={user['runAsUser']}:{user['runAsGroup']}",
            # A kubelet gives the files to fsGroup, which only root could do here.
            *([f"--group-add={root.stat().st_gid}"] if "fsGroup" in user else []),
            f"--read-only={own['readOnlyRootFilesystem']}".lower(),
            *([] if own["allowPrivilegeEscalation"] else ["--security-opt=no-new-privileges"]),
            *(f"--cap-drop={capability}" for capability in own["capabilities"]["drop"]),
            f"--memory={self.container['resources']['limits']['memory'].removesuffix('i')}",
            f"--volume={claimed_volume}:{state}",
            *(f"--volume={root}{path}:{path}:ro" for path in mounts),
            *(f"--env={name}={value}" for name, value in self.environment().items()),
        ]

    def _value(self, entry):
        match entry:
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                return self.name
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                return self._secrets[name][key]
            case _:
                return entry["value"]

    def _content(self, volume):
        """Return a volume's files by their names, and their mode."""
        if "configMap" in volume:
            return self._config_maps[volume["configMap"]["name"]], 0o644
        secret = volume["secret"]
        name = secret["secretName"]
        files = self._secrets.get(name, {}) if secret.get("optional") else self._secrets[name]
        if "items" in secret:
            files = {item["path"]: files[item["key"]] for item in secret["items"]}
        return files, secret["defaultMode"]
