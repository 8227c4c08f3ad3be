// The buttons that change an instance. They need a token, even if callers without one may write: a visitor of an open
// cluster shouldn't be one click away from an outage, and the token says who it was.

import { mayWrite } from "./access.js";
import { ApiError, apiPath, send } from "./api.js";
import { h } from "./dom.js";
import { icon } from "./parts.js";

/** Returns a function that describes the `buttons` and the `message` for the current record of an instance. */
export function instanceActions(sources, key) {
  let state = {};
  const setState = (next) => {
    state = next;
    sources.redraw();
  };
  const write = async (verb, method, ...suffix) => {
    setState({ isBusy: true });
    try {
      await send(method, apiPath("services", key.service, key.id, ...suffix), { namespace: key.namespace });
      setState({});
    } catch (error) {
      setState({ failure: describeFailure(verb, error) });
    }
  };
  const button = (selector, text, onclick) => h(selector, { onclick, disabled: state.isBusy && "" }, text);

  return (instance) => {
    if (!instance || !mayWrite(key)) return {};
    const buttons = h("div.actions",
      instance.drain
        ? button("button.button", "Undrain", () => write("undrain", "DELETE", "drain"))
        : button("button.button", "Drain", () => write("drain", "PUT", "drain")),
      button("button.button", "Deregister…", () => setState({ isConfirming: true })));
    if (state.failure) return { buttons, message: banner(...state.failure) };
    const confirmation = () => banner(`Deregister ${key.id}?`, consequence(instance), h("div.actions",
      button("button.button", "Cancel", () => setState({})),
      button("button.button.danger", "Deregister", () => write("deregister", "DELETE"))));
    return { buttons, message: state.isConfirming && confirmation() };
  };
}

function consequence({ incarnation }) {
  return incarnation === "0"
    ? "Clients stop calling it immediately. It will reappear if its owner registers it again."
    : "Clients stop calling it immediately, and its process must restart before it can register again.";
}

function describeFailure(verb, error) {
  const isRejected = error instanceof ApiError && error.outcome === "not_applied";
  const outcome = isRejected ? "Nothing has changed." : "The change may still take effect.";
  return [`Failed to ${verb} the instance: ${error.message}.`, outcome];
}

function banner(title, text, actions) {
  return h("div.warning.inset", { "data-tone": "down" },
    icon("alert"), h("p", h("strong", { role: "alert" }, title), " ", text), actions);
}
