// Follows the light or dark style that the user has chosen in Cockpit's session menu.

export function followTheme() {
    const system = window.matchMedia("(prefers-color-scheme: dark)");
    const apply = () => {
        const style = localStorage.getItem("shell:style") ?? "auto";
        document.documentElement.classList.toggle("dark", style === "dark" || (style === "auto" && system.matches));
    };
    system.addEventListener("change", apply);
    window.addEventListener("storage", apply);
    apply();
}
