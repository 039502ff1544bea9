// Ignores the second click of a double click on an action. The server would reject the repeat, but
// the browser would then show that response instead of the result of the action.

document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest(".groupqueue form[method='post'] [type='submit']")) {
    event.preventDefault();
  }
});
