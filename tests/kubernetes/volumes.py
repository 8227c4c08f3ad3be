"""Provides a pod's volumes as directories."""

import base64


def replace_file(path, content):
    """Replaces a file atomically, unless it already has the content."""
    if not path.exists() or path.read_bytes() != content:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".new")
        temporary.write_bytes(content)
        temporary.chmod(0o440)
        temporary.replace(path)


def provide(volume, objects, pod_directory):
    """Creates or updates a volume's directory. Returns None if its claim, secret or config map is missing."""
    directory = pod_directory / "volumes" / volume["name"]
    if reference := volume.get("persistentVolumeClaim"):
        claim = objects["persistentvolumeclaims"].get(reference["claimName"])
        if not claim or "deletionTimestamp" in claim["metadata"]:
            return None
        directory = pod_directory.parent / claim["metadata"]["uid"]
    elif host_path := volume.get("hostPath"):
        directory = pod_directory.parent / "host" / host_path["path"].lstrip("/")
    elif "emptyDir" not in volume:
        sources = (volume["projected"].get("sources") or []) if "projected" in volume else [volume]
        if not all(project(source, objects, directory) for source in sources):
            return None
    directory.mkdir(parents=True, exist_ok=True)
    return directory


def project(source, objects, directory):
    if "serviceAccountToken" in source or "downwardAPI" in source:
        return True  # see `provide_account`
    kind, decode = ("secret", base64.b64decode) if "secret" in source else ("configMap", str.encode)
    found = objects[f"{kind.lower()}s"].get(source[kind]["name"])
    if not found:
        return source[kind].get("optional", False)
    for item in source[kind].get("items") or [{"key": key, "path": key} for key in found["data"]]:
        replace_file(directory / item["path"], decode(found["data"][item["key"]]))
    return True


def provide_account(api, manifest, pod_directory):
    """Writes the token and the namespace of the pod's service account, if it mounts them."""
    for volume in manifest["spec"]["volumes"]:
        directory = pod_directory / "volumes" / volume["name"]
        if volume["name"].startswith("kube-api-access-") and not (directory / "token").exists():
            response = api.call("POST", f"serviceaccounts/{manifest['spec']['serviceAccountName']}/token", {"spec": {}})
            replace_file(directory / "token", response["status"]["token"].encode())
            replace_file(directory / "namespace", b"default")
