"""Read a job of a GitHub workflow: its services as a Compose document, and its variables."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable

from lowsuper.convert.compose import docker_options, kept_variables
from lowsuper.convert.compose.expressions import EXPRESSION, Translator, UnknownExpressionError
from lowsuper.convert.compose.project import as_list, as_mapping
from lowsuper.convert.compose.values import as_env_text, locate
from lowsuper.convert.compose.yaml_loader import Loader, Scalar
from lowsuper.convert.harm import UNSUPPORTED
from lowsuper.convert.model import ConvertError, variable_marker
from lowsuper.core.spec.template import expand, list_variables
lazy from lowsuper.convert.compose.project import Mapping
lazy from lowsuper.convert.compose.yaml_loader import Value
lazy from lowsuper.convert.model import ConvertedConfig

_TOP_LEVEL = re.compile(r"""^["']?(jobs|services|include)["']?[ \t]*:""", re.MULTILINE)
_PLACE = re.compile("\0(\\d+)\0")  # of an expression, while its text is split into words
_UNKNOWN = "left out, because only GitHub knows the value of ${{{{ {} }}}}; add it by hand"
_STEP_VARIABLES = (
    "these variables of single steps are not set; uncomment the run-env lines that the tests need"
)
_NUMBER = "kept as written, although GitHub reads an unquoted number such as 8.0 as 8"
_IMAGE_CHECK = "if the image has a HEALTHCHECK, it is ignored; replace ready with exec:ITS-COMMAND"
_CONTAINER = (
    "the tests run on the host, where the names of the services do not resolve; publish their "
    "ports, and use 127.0.0.1"
)


def is_workflow(text: str) -> bool:
    """Return whether a YAML file is a workflow rather than a Compose file."""
    return set(_TOP_LEVEL.findall(text)) == {"jobs"}


def _get(value: Value, *keys: str) -> Value:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _select_job(workflow: Value, name: str) -> Mapping:
    jobs = _get(workflow, "jobs")
    names = [key for key in jobs if _get(jobs, key, "services")] if isinstance(jobs, dict) else []
    if not names:
        raise ConvertError("no job of this workflow has services")
    if name not in names and (name or len(names) > 1):
        problem = f"no job {name} with services" if name else "several jobs have services"
        raise ConvertError(f"{problem}; use FILE:JOB with one of {', '.join(names)}")
    return as_mapping(_get(jobs, name or names[0]))


class Job:
    """Single-use reader of a job. What it cannot translate is left out, and reported."""

    def __init__(self, text: str, path: str, name: str, config: ConvertedConfig) -> None:
        """Select the job, or raise ConvertError."""
        workflow = Loader().load(text, path)
        self._config = config
        self._job = job = _select_job(workflow, name)
        self._env = self._read_env(workflow) | self._read_env(job)
        self._translator = Translator(_get(job, "strategy", "matrix"), self._env)

    def _read_env(self, owner: Value) -> Mapping:
        env = _get(owner, "env")
        if env and not isinstance(env, dict):
            locate(self._config, env)
            self._config.comment_on("env", None, "left out, because it is no mapping")
        return env if isinstance(env, dict) else {}

    def _translate(self, value: Value, subject: str, *, is_split: bool = False) -> Scalar | None:
        """Return a scalar as a template, or report it and return None."""
        locate(self._config, value)
        if not isinstance(value, Scalar):
            raise ConvertError(f"{subject}: expected a single value")
        try:
            return value.derive(self._translate_text(value, subject, is_split=is_split))
        except UnknownExpressionError as error:
            self._config.comment_on(subject, None, _UNKNOWN.format(" ".join(str(error).split())))
            return None

    def _translate_text(self, text: str, subject: str, *, is_split: bool) -> str:
        template = self._translator.translate(text, is_split=is_split)
        self._config.count_size(len(template))
        for number in self._translator.numbers:
            locate(self._config, number)
            self._config.announce(_NUMBER, subject)
        return template

    def read_services(self) -> Mapping:
        """Return the services in the form of Compose."""
        services = self._job["services"]
        if not isinstance(services, dict):
            raise ConvertError("services: expected a mapping; an expression cannot be converted")
        converted = {name: self._read_service(name, each) for name, each in services.items()}
        return {name: service for name, service in converted.items() if service is not None}

    def _read_service(self, name: str, definition: Value) -> Mapping | None:
        given: Mapping = definition if isinstance(definition, dict) else {"image": definition}
        if not given.get("image"):
            locate(self._config, name)
            self._config.announce("left out; GitHub starts no service without an image", name)
            return None
        service: Mapping = {}
        self._add_options(service, given.get("options"), f"{name}.options")
        for key, value in given.items():
            subject = f"{name}.{key}"
            locate(self._config, key)
            if value is None or key == "options":
                continue
            if key in ("image", "entrypoint", "command"):
                self._add_program(service, key, value, subject)
            elif key in ("ports", "volumes"):
                entries = filter(None, (self._translate(x, subject) for x in as_list(value)))
                service[key] = [*as_list(service.get(key)), *entries]
            elif key == "env":
                own = self._translate_env(self._read_env(given), subject)
                known = {each: text for each, text in own.items() if text is not None}
                service["environment"] = as_mapping(service.get("environment")) | known
            else:
                reason = "log in with skopeo login" if key == "credentials" else UNSUPPORTED
                self._config.comment_on(subject, None, reason)
        if "healthcheck" not in service:
            locate(self._config, name)
            self._config.announce(_IMAGE_CHECK, f"services = {name}")
        return service

    def _add_program(self, service: Mapping, key: str, value: Value, subject: str) -> None:
        text = self._translate(value, subject, is_split=key == "command")
        if text is None:
            service["image"] = ""  # the section is commented out, rather than run something else
        elif key == "entrypoint":
            service[key] = [text]
        else:
            # The runner appends both to the command line of Docker, without quotes.
            words: list[Value] = [text.derive(each) for each in _split(text, subject)]
            if key == "image":
                image = str(words.pop(0) if words else "").removeprefix("docker://")
                service.setdefault(key, text.derive(image))
            before = as_list(service.get("command"))
            if words:
                service["command"] = [*words, *before] if key == "image" else [*before, *words]

    def _add_options(self, service: Mapping, options: Value, subject: str) -> None:
        if options is None:
            return
        if not isinstance(options, Scalar):
            raise ConvertError(f"{subject}: expected a single value")
        unknown: list[str] = []

        def replace(found: re.Match[str]) -> str:
            try:
                return self._translate_text(found[0], subject, is_split=True)
            except UnknownExpressionError:
                unknown.append(found[0])
                return f"\0{len(unknown) - 1}\0"

        # A value of the matrix may hold several options. An unknown one spoils only its option.
        text = re.sub(rf"{EXPRESSION.pattern}|\$", replace, options)
        for name, value in docker_options.split_options(_split(options.derive(text), subject)):
            locate(self._config, options)
            if found := _PLACE.search(name + value):
                self._translate(options.derive(unknown[int(found[1])]), subject)
            elif name and not docker_options.add_option(service, name, options.derive(value)):
                self._config.comment_on(subject, f"--{name}", UNSUPPORTED)
            if not name:
                reason = "left out from the first word that is no option"
                self._config.comment_on(subject, None, reason)

    def _translate_env(self, env: Mapping, subject: str) -> dict[str, Scalar | None]:
        result: dict[str, Scalar | None] = {}
        for name, value in env.items():
            if value is None and isinstance(name, Scalar):
                result[name] = name.derive("")
            else:
                result[name] = self._translate(value, f"{subject}.{name}")
        return result

    def convert_variables(self, find_port: Callable[[str, str], str]) -> None:
        """Add `run-env`, and report the rest of the job. See `Translator.find_port`."""
        config = self._config
        self._translator.find_port = find_port
        # The `env` of the workflow, job and container counts. GitHub's own, such as CI, do not.
        container = self._job.get("container")
        for name, text in self._translate_env(self._read_env(container) | self._env, "env").items():
            self._add_variable(name, text, is_disabled=text is None)
        if container:
            locate(config, next(key for key in self._job if key == "container"))
            config.comment_on("container", None, _CONTAINER)
        self._convert_steps()
        self._announce_matrix()

    def _convert_steps(self) -> None:
        config = self._config
        written = set()
        for step in as_list(self._job.get("steps")):
            for name, text in self._translate_env(self._read_env(step), "steps.env").items():
                locate(config, name)
                config.comment_on("steps.env", name, _STEP_VARIABLES)
                if (name, text) not in written:
                    written.add((name, text))
                    self._add_variable(name, text, is_disabled=True)
            if "GITHUB_ENV" in str(script := _get(step, "run")):
                locate(config, script)
                config.comment_on(
                    "GITHUB_ENV", None, "its variables are not set; add run-env lines"
                )
        if self._job.get("steps"):
            locate(config, next(key for key in self._job if key == "steps"))
            config.announce("not run; repeat any setup that the tests need", "steps")

    def _add_variable(self, name: str, template: Scalar | None, *, is_disabled: bool) -> None:
        config = self._config
        locate(config, name)
        kept = kept_variables.keep(
            as_env_text(template), config.deferred, kept_variables.WORD, {}, {}
        )
        try:
            text = expand(kept, {each: variable_marker("$", each) for each in list_variables(kept)})
        except ValueError as error:
            raise ConvertError(f"env.{name}: {error}") from None
        if text != text.strip() or "\n" in text:
            text = " ".join(line.strip() for line in text.strip().split("\n"))
            reason = "line breaks became spaces, and surrounding white space was removed"
            config.comment_on("env", name, reason)
        (config.set_disabled if is_disabled else config.set)("run-env", f"{name}={text}")

    def _announce_matrix(self) -> None:
        config = self._config
        locate(config, next((key for key in self._job if key == "strategy"), None))
        for name, value in self._translator.variables.items():
            text = "these defaults are the matrix's first job; export the variables for another"
            config.announce(text, f"matrix = {name}={value}")
        for expression in self._translator.fixed:
            text = "fixed to the value in the matrix's first job; edit the result for another"
            config.announce(text, expression)


def _split(text: Scalar, subject: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise ConvertError(f"line {text.line}: {subject}: {str(error).lower()}") from None
